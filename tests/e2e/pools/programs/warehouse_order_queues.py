"""The tasks drain each warehouse's order queue and reduce its stock."""

from collections import Counter, deque, namedtuple
from multiprocessing import Pool

Warehouse = namedtuple("Warehouse", "city stock orders")


def fulfil(warehouse):
    shipped = 0
    while warehouse.orders:
        item, quantity = warehouse.orders.popleft()
        if warehouse.stock[item] >= quantity:
            warehouse.stock[item] -= quantity
            shipped += 1
    return shipped


def print_table(warehouses, received, shipped):
    width = max(len(warehouse.city) for warehouse in warehouses)
    for i, warehouse in enumerate(warehouses):
        items = ", ".join(sorted(warehouse.stock))
        print(f"{warehouse.city:<{width}} shipped {shipped[i]}/{received[i]} (stocks {items})")


if __name__ == "__main__":
    warehouses = [
        Warehouse("Lyon", Counter(bolt=10, nut=4), deque([("bolt", 6), ("bolt", 6), ("nut", 4)])),
        Warehouse("Gdansk", Counter(nut=9), deque([("nut", 2), ("washer", 1)])),
        Warehouse("Porto", Counter(washer=5, bolt=1), deque([("washer", 5)])),
    ]
    received = [len(warehouse.orders) for warehouse in warehouses]
    shipped = []
    with Pool(2) as pool:
        pool.map_async(fulfil, warehouses, callback=shipped.extend).wait()
    print_table(warehouses, received, shipped)
