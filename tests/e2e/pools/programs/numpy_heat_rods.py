"""The tasks diffuse heat through the temperature array of each rod."""

from multiprocessing import Pool

import numpy as np


class Rod:
    def __init__(self, material, diffusivity, cells=41):
        self.material = material
        self.diffusivity = diffusivity
        self.x = np.linspace(0, 1, cells)
        self.temperature = np.zeros(cells)
        self.temperature[0] = 100.0


def heat(rod):
    t = rod.temperature
    for _ in range(300):
        t[1:-1] += rod.diffusivity * (t[2:] - 2 * t[1:-1] + t[:-2])
    return t


if __name__ == "__main__":
    rods = [Rod("copper", 0.45), Rod("brass", 0.14), Rod("steel", 0.05)]
    with Pool() as pool:
        profiles = list(pool.imap(heat, rods))
    for rod, profile in zip(rods, profiles, strict=True):
        print(f"{rod.material}: above 30 degrees up to x={rod.x[profile > 30].max():.3f}")
