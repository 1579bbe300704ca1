"""The tasks build the index of the aligner that the initializer installs, and tidy their reads."""

from multiprocessing import Pool
from types import SimpleNamespace


class Aligner:
    def __init__(self, reference, k):
        self.reference = reference
        self.k = k
        self.index = None

    def locate(self, sequence):
        if self.index is None:
            starts = range(len(self.reference) - self.k + 1)
            self.index = {self.reference[i : i + self.k]: i for i in starts}
        return self.index.get(sequence[: self.k], -1)


def install(aligner):
    global ALIGNER
    ALIGNER = aligner


def align(read):
    read.sequence = read.sequence.upper().strip("N")
    return read.name, ALIGNER.locate(read.sequence)


if __name__ == "__main__":
    aligner = Aligner("ACGTTGCATGCCGATAGCTTAGGCTA", k=5)
    raw = ["nnTGCATGC", "gatagcttN", "AAAAAAA", "TTAGGCTA"]
    reads = [SimpleNamespace(name=f"read{i}", sequence=text) for i, text in enumerate(raw)]
    with Pool(2, initializer=install, initargs=(aligner,)) as pool:
        positions = dict(sorted(pool.imap_unordered(align, reads)))
    print(f"reference of {len(aligner.reference)} bases, k={aligner.k}")
    for read in reads:
        print(read.name, "unmapped" if positions[read.name] < 0 else positions[read.name])
