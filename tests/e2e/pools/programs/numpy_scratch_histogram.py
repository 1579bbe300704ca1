"""The tasks reuse a scratch array that the initializer allocates."""

from multiprocessing import Pool

import numpy as np

worker = {}


def allocate(size, edges):
    worker["buffer"] = np.empty(size)
    worker["edges"] = edges


def sample(seed):
    buffer = worker["buffer"]
    np.random.default_rng(seed).standard_normal(out=buffer)
    np.abs(buffer, out=buffer)
    return np.histogram(buffer, bins=worker["edges"])[0]


if __name__ == "__main__":
    edges = np.linspace(0, 3, 7)
    with Pool(2, initializer=allocate, initargs=(500, edges)) as pool:
        counts = sum(pool.imap_unordered(sample, range(6)))
    for low, high, count in zip(edges[:-1], edges[1:], counts, strict=True):
        print(f"{low:.1f}-{high:.1f} {count:5d} {'#' * (count // 50)}")
