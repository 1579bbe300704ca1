"""The tasks refill an in-memory table through a connection that the initializer opens."""

import sqlite3
from multiprocessing import Pool

connection = None


def connect():
    global connection
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE orders (item TEXT, amount INTEGER)")


def best_seller(batch):
    connection.execute("DELETE FROM orders")
    connection.executemany("INSERT INTO orders VALUES (?, ?)", batch["orders"])
    query = "SELECT item, SUM(amount) FROM orders GROUP BY item ORDER BY 2 DESC, 1"
    batch["best"] = connection.execute(query).fetchone()
    return batch["best"]


if __name__ == "__main__":
    batches = [
        {"day": "Mon", "orders": [("tea", 3), ("cake", 2), ("tea", 1)]},
        {"day": "Tue", "orders": [("coffee", 5), ("cake", 6)]},
        {"day": "Wed", "orders": [("soup", 2), ("tea", 2), ("soup", 4), ("cake", 1)]},
    ]
    with Pool(2, initializer=connect) as pool:
        winners = pool.map(best_seller, batches)
    for batch, (item, amount) in zip(batches, winners, strict=True):
        print(f"{batch['day']}: {amount} x {item} in {len(batch['orders'])} orders")
