"""The tasks cache breadth-first searches on the planner that creates the pool."""

from collections import deque
from multiprocessing import Pool


class Planner:
    def __init__(self, roads):
        self.neighbours = {}
        self._hops = {}
        for a, b in roads:
            self.neighbours.setdefault(a, []).append(b)
            self.neighbours.setdefault(b, []).append(a)

    def distance(self, start, goal):
        if start not in self._hops:
            hops, queue = {start: 0}, deque([start])
            while queue:
                town = queue.popleft()
                for other in self.neighbours[town]:
                    if other not in hops:
                        hops[other] = hops[town] + 1
                        queue.append(other)
            self._hops[start] = hops
        return self._hops[start][goal]

    def plan(self, trips):
        with Pool(2) as pool:
            return dict(zip(trips, pool.starmap(self.distance, trips), strict=True))


if __name__ == "__main__":
    planner = Planner(["AB", "BC", "CD", "BE", "EF", "DF"])
    print(planner.plan([("A", "D"), ("A", "F"), ("C", "E"), ("F", "B")]))
    print(len(planner.neighbours), "towns")
    print("way home:", planner.distance("F", "A"))
