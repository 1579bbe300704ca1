"""The tasks override the damping in a nested config, in a coarse and then a fine search."""

import json
from functools import partial
from multiprocessing import Pool


def settling_error(config, damping):
    config["model"]["damping"] = damping
    model, solver = config["model"], config["solver"]
    x, v, error = 1.0, 0.0, 0.0
    for _ in range(solver["steps"]):
        v -= (model["stiffness"] * x + model["damping"] * v) * solver["dt"]
        x += v * solver["dt"]
        error += abs(x) * solver["dt"]
    return error, damping


def main():
    config = {"model": {"stiffness": 4.0, "damping": 0.0}, "solver": {"dt": 0.02, "steps": 400}}
    objective = partial(settling_error, config)
    with Pool(2) as pool:
        _, coarse = min(pool.map(objective, [1.0, 2.0, 3.0, 4.0, 5.0]))
        error, best = min(pool.map(objective, [coarse + i / 4 for i in range(-3, 4)]))
    config["model"]["damping"] = best
    print(f"error {error:.4f} with")
    print(json.dumps(config, indent=2))


if __name__ == "__main__":
    main()
