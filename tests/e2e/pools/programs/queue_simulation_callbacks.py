"""The tasks advance each queue's clock and random generator; a callback collects the waits."""

import random
from multiprocessing import Pool

waits = {}


class Checkout:
    def __init__(self, name, load, seed):
        self.name = name
        self.load = load
        self.rng = random.Random(seed)
        self.clock = self.free_at = 0.0

    def run(self, customers):
        waited = 0.0
        for _ in range(customers):
            self.clock += self.rng.expovariate(self.load)
            start = max(self.clock, self.free_at)
            waited += start - self.clock
            self.free_at = start + self.rng.expovariate(1.0)
        return self.name, waited / customers


def record(result):
    name, wait = result
    waits[name] = wait


if __name__ == "__main__":
    checkouts = [Checkout("quiet", 0.3, 1), Checkout("normal", 0.6, 2), Checkout("rush", 0.9, 3)]
    pool = Pool(2)
    for checkout in checkouts:
        pool.apply_async(checkout.run, (500,), callback=record)
    pool.close()
    pool.join()
    for checkout in checkouts:
        print(f"{checkout.name:<7} load={checkout.load} wait={waits[checkout.name]:.2f}")
