"""The tasks clip the pixels of their tiles and add a threshold to each tile."""

from multiprocessing import Pool

import numpy as np


def bright_fraction(tile):
    tile["pixels"] = np.clip(tile["pixels"], 20, 230)
    tile["threshold"] = tile["pixels"].mean() + tile["pixels"].std()
    return float((tile["pixels"] > tile["threshold"]).mean())


def main():
    image = np.random.default_rng(3).integers(0, 256, size=(32, 48))
    tiles = [
        {"row": r // 16, "col": c // 16, "pixels": image[r : r + 16, c : c + 16]}
        for r in range(0, 32, 16)
        for c in range(0, 48, 16)
    ]
    with Pool(2) as pool:
        fractions = pool.map(bright_fraction, tiles, chunksize=2)
    overview = np.zeros((2, 3))
    for tile, fraction in zip(tiles, fractions, strict=True):
        overview[tile["row"], tile["col"]] = fraction
    print(f"image {image.shape}, brightest pixel {image.max()}")
    print(overview.round(3))


if __name__ == "__main__":
    main()
