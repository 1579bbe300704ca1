"""The tasks compress paths in the union-find structure while they look up roots."""

from collections import defaultdict
from multiprocessing import Pool


class DisjointSets:
    def __init__(self, size):
        self.parent = list(range(size))
        self.components = size

    def __len__(self):
        return len(self.parent)

    def find(self, item):
        if self.parent[item] != item:
            self.parent[item] = self.find(self.parent[item])
        return self.parent[item]

    def union(self, a, b):
        a, b = self.find(a), self.find(b)
        if a != b:
            self.parent[a] = b
            self.components -= 1


if __name__ == "__main__":
    sets = DisjointSets(10)
    for a, b in [(0, 1), (1, 2), (2, 3), (4, 5), (5, 6), (8, 9)]:
        sets.union(a, b)
    with Pool(2) as pool:
        roots = pool.map(sets.find, range(len(sets)))
    members = defaultdict(list)
    for item, root in enumerate(roots):
        members[root].append(item)
    print(f"{len(sets)} items in {sets.components} groups:", list(members.values()))
    sets.union(3, 9)
    print("0 and 8 connected after the merge:", sets.find(0) == sets.find(8))
