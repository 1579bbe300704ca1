"""The tasks evolve each world's live cells and append to its history."""

from collections import Counter
from multiprocessing import Pool


class World:
    __slots__ = ("cells", "history", "name", "seed")

    def __init__(self, name, seed):
        self.name = name
        self.seed = seed
        self.cells = set(seed)
        self.history = []

    def evolve(self, generations):
        offsets = [(dx, dy) for dx in (-1, 0, 1) for dy in (-1, 0, 1) if dx or dy]
        for _ in range(generations):
            near = Counter((x + dx, y + dy) for x, y in self.cells for dx, dy in offsets)
            self.cells = {c for c, n in near.items() if n == 3 or (n == 2 and c in self.cells)}
            self.history.append(len(self.cells))
        return self.history


if __name__ == "__main__":
    worlds = [
        World("blinker", [(0, 0), (1, 0), (2, 0)]),
        World("glider", [(1, 0), (2, 1), (0, 2), (1, 2), (2, 2)]),
        World("r-pentomino", [(1, 0), (2, 0), (0, 1), (1, 1), (1, 2)]),
    ]
    with Pool(2) as pool:
        pending = [pool.apply_async(world.evolve, kwds={"generations": 15}) for world in worlds]
        for world, result in zip(worlds, pending, strict=True):
            world.history = result.get()
    for world in worlds:
        print(f"{world.name}: {len(world.seed)} cells at first, peak {max(world.history)}")
