"""The tasks improve their tours in place and fill a global table of distances."""

import math
import random
from itertools import combinations
from multiprocessing import Pool

CITIES = [(0, 0), (4, 1), (7, 5), (3, 8), (-2, 6), (1, 3), (8, 0), (5, 4)]
distances = {}


def distance(a, b):
    if (a, b) not in distances:
        distances[a, b] = math.dist(CITIES[a], CITIES[b])
    return distances[a, b]


def length(tour):
    return sum(distance(tour[i - 1], tour[i]) for i in range(len(tour)))


def two_opt(tour):
    for i, j in combinations(range(1, len(tour) + 1), 2):
        candidate = tour[:i] + tour[i:j][::-1] + tour[j:]
        if length(candidate) < length(tour) - 1e-9:
            tour[:] = candidate
    return tour


if __name__ == "__main__":
    rng = random.Random(2)
    starts = [rng.sample(range(len(CITIES)), len(CITIES)) for _ in range(5)]
    before = [length(tour) for tour in starts]
    with Pool() as pool:
        tours = pool.map(two_opt, starts)
    for i in range(len(starts)):
        print(f"restart {i}: {before[i]:.2f} -> {length(tours[i]):.2f}")
    print("best:", min(tours, key=length))
