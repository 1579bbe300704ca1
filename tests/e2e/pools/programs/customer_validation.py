"""The tasks normalise the email of each record, and an error callback collects the rejects."""

from multiprocessing import Pool


def validate(record):
    record["email"] = record["email"].strip().lower()
    if "@" not in record["email"]:
        raise ValueError(f"customer {record['id']} has no valid email")
    return record["id"], record["email"].partition("@")[2]


def main():
    records = [
        {"id": 1, "name": "Ines", "email": " Ines@Example.org"},
        {"id": 2, "name": "Omar", "email": "omar.example.com"},
        {"id": 3, "name": "Wei", "email": "WEI@EXAMPLE.COM "},
    ]
    accepted, errors = [], []
    pool = Pool(2)
    for record in records:
        pool.apply_async(validate, [record], callback=accepted.append, error_callback=errors.append)
    pool.close()
    pool.join()
    domains = dict(accepted)
    for record in records:
        print(record["name"], domains.get(record["id"], "rejected"))
    print(f"{len(errors)} of {len(records)} failed:", sorted(map(str, errors)))


if __name__ == "__main__":
    main()
