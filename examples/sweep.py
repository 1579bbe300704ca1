# /// script
# dependencies = ["numpy", "matplotlib"]
# ///
"""Sweep a parameter and plot the result: where the logistic map x -> r x (1 - x) settles, for each
r.

    grid submit sweep.py             # leaves bifurcation.png and a plot for each range of r
"""

import matplotlib

matplotlib.use("agg")
import matplotlib.pyplot as plt
import numpy as np

import grid

STEPS, KEPT = 1000, 100


def settle(r):
    """Return the last values of x for each r in an array."""
    x = np.full_like(r, 0.5)
    kept = np.empty((KEPT, len(r)))
    for step in range(STEPS):
        x = r * x * (1 - x)
        kept[step % KEPT] = x
    plt.figure(figsize=(3, 2))
    plt.plot(r, kept.T, ",k")
    plt.savefig(f"r-{r[0]:.2f}.png")
    plt.close()
    return kept


ranges = np.split(np.linspace(2.8, 4, 1200), 6)
figure = plt.figure(figsize=(8, 5))
for r, kept in zip(ranges, grid.map(settle, ranges)):
    plt.plot(r, kept.T, ",k")
    print(f"r from {r[0]:.3f}: {len(np.unique(kept[:, 0].round(6)))} values at first")
plt.xlabel("r")
plt.ylabel("x")
figure.savefig("bifurcation.png", dpi=150)
