"""The tasks fill the lru_cache of a recursive function that the script calls afterwards."""

from functools import lru_cache
from multiprocessing import Pool


@lru_cache(maxsize=4096)
def partitions(n, largest):
    if n == 0:
        return 1
    return sum(partitions(n - part, part) for part in range(1, min(n, largest) + 1))


def count(n):
    return n, partitions(n, n)


if __name__ == "__main__":
    with Pool(2) as pool:
        table = sorted(pool.imap_unordered(count, range(5, 35, 5)))
    for n, total in table:
        print(f"p({n}) = {total}, of which {partitions(n, 3)} have no part above 3")
