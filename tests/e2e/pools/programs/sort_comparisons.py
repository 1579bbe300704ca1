"""The tasks sort their lists in place and return the number of swaps."""

import random
from multiprocessing import Pool


def insertion_sort(values):
    swaps = 0
    for i in range(1, len(values)):
        j = i
        while j and values[j - 1] > values[j]:
            values[j - 1], values[j] = values[j], values[j - 1]
            swaps += 1
            j -= 1
    return swaps


if __name__ == "__main__":
    random.seed(11)
    samples = [random.sample(range(1000), size) for size in (10, 20, 40, 80)]
    with Pool() as pool:
        swaps = pool.map(insertion_sort, samples)
    for sample, count in zip(samples, swaps, strict=True):
        print(f"n={len(sample):3d} swaps={count:5d} swaps/n^2={count / len(sample) ** 2:.3f}")
