"""The tasks fill a global dictionary of chain lengths, which the script also uses."""

from multiprocessing import Pool

lengths = {1: 1}


def chain_length(n):
    if n not in lengths:
        lengths[n] = 1 + chain_length(3 * n + 1 if n % 2 else n // 2)
    return lengths[n]


def longest_in(bounds):
    return max(range(*bounds), key=chain_length)


if __name__ == "__main__":
    blocks = [(start, start + 200) for start in range(1, 1000, 200)]
    with Pool(2) as pool:
        winners = pool.map(longest_in, blocks)
    for (low, high), winner in zip(blocks, winners, strict=True):
        print(f"[{low}, {high}): {winner} has {chain_length(winner)} terms")
