"""Each task reseeds the global random generator and sets the seed in the global settings."""

import random
import statistics
from multiprocessing import Pool

SETTINGS = {"darts": 2000, "repeats": 6, "seed": None}


def estimate_pi(seed):
    SETTINGS["seed"] = seed
    random.seed(SETTINGS["seed"])
    hits = sum(random.random() ** 2 + random.random() ** 2 < 1 for _ in range(SETTINGS["darts"]))
    return 4 * hits / SETTINGS["darts"]


if __name__ == "__main__":
    with Pool() as pool:
        estimates = pool.map(estimate_pi, range(SETTINGS["repeats"]))
    print(f"{SETTINGS['repeats']} runs of {SETTINGS['darts']} darts")
    print(f"pi = {statistics.mean(estimates):.4f} +/- {statistics.stdev(estimates):.4f}")
