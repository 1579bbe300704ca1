# /// script
# dependencies = ["numpy", "matplotlib"]
# ///
"""How far do landslides run? Sweep the friction in the equation of a sliding block, on real
terrain.

    grid submit landslides.py        # leaves landslides.png

The terrain is the elevation model of the Jacksboro fault in Tennessee that comes with matplotlib.
For gentle slopes a block follows  x'' = -g grad h(x) - friction g x' / |x'|.  Blocks start at
random steep places; the error bars are 95 % confidence intervals of the mean. As energy is
conserved, height lost over distance run must equal the friction: a check of the solver.
"""

import numpy as np
from matplotlib import cbook
from matplotlib.figure import Figure

import grid

FRICTIONS = [0.1, 0.15, 0.2, 0.25, 0.3, 0.35]
BATCHES, BLOCKS = 2, 200
G, STEP_S, STEEP = 9.81, 0.05, 0.45
CELL_M = np.array([[92.5], [74.5]])  # three seconds of arc to the south and to the east


def surface(terrain, place):
    """Return the height and gradient at each place, interpolated between its cell's corners."""
    i, j = cell = np.clip(place // CELL_M, 0, np.array(terrain.shape)[:, None] - 2).astype(int)
    u, v = place / CELL_M - cell
    corner = terrain[i, j]
    south, east = terrain[i + 1, j] - corner, terrain[i, j + 1] - corner
    twist = terrain[i + 1, j + 1] - corner - south - east
    return corner + south * u + east * v + twist * u * v, np.array(
        [south + twist * v, east + twist * u]
    ) / CELL_M


def slide(terrain, friction, seed):
    """Return the distance that each block of a batch slides and the height it loses, in metres."""
    cells = np.random.default_rng(seed).uniform(
        40, np.array(terrain.shape)[:, None] - 40, (2, 100 * BLOCKS)
    )
    place = cells * CELL_M
    place = place[:, np.hypot(*surface(terrain, place)[1]) > STEEP][:, :BLOCKS]
    top = surface(terrain, place)[0]
    velocity, distance, moving = np.zeros_like(place), np.zeros(BLOCKS), np.ones(BLOCKS, bool)
    for _ in range(int(600 / STEP_S)):  # semi-implicit Euler
        velocity -= G * surface(terrain, place)[1] * STEP_S
        speed = np.hypot(*velocity)
        moving &= speed > friction * G * STEP_S
        if not moving.any():
            break
        velocity *= moving * (1 - friction * G * STEP_S / np.maximum(speed, 1e-9))
        place += velocity * STEP_S
        distance += np.hypot(*velocity) * STEP_S
    return distance, top - surface(terrain, place)[0]


heights = cbook.get_sample_data("jacksboro_fault_dem.npz")["elevation"].astype(float)
terrain = grid.put(heights)
sweep = {
    friction: [grid.submit(slide, terrain, friction, seed) for seed in range(BATCHES)]
    for friction in FRICTIONS
}
rows = []
for friction, batches in sweep.items():
    distance, drop = np.hstack([batch.result() for batch in batches])
    mean, error = distance.mean(), 1.96 * distance.std(ddof=1) / np.sqrt(len(distance))
    rows.append((friction, mean, error))
    print(
        f"friction {friction:.2f}: runs {mean:4.0f} ± {error:2.0f} m, "
        f"height over distance {drop.sum() / distance.sum():.3f}"
    )

figure = Figure(figsize=(10, 4), layout="constrained")
land, curve = figure.subplots(1, 2)
figure.colorbar(
    land.imshow(heights, cmap="terrain", aspect=CELL_M[0, 0] / CELL_M[1, 0]), label="height (m)"
)
land.set_axis_off()
curve.errorbar(*zip(*rows), marker=".", capsize=4)
curve.set(xlabel="coefficient of friction", ylabel="mean distance run (m)")
figure.savefig("landslides.png", dpi=120)
