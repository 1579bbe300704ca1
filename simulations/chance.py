"""The probability distributions with which scenarios time their faults.

A distribution is either a constant number of seconds, or a list of a name and parameters. The lists
are `["exp", mean]`, `["uniform", low, high]`, `["weibull", shape, scale]` and `["lognormal", mu,
sigma]`.
"""

from __future__ import annotations

import random
from typing import Any

MODELS: dict[str, tuple[list[Any], list[Any]]] = {
    "office": (["weibull", 0.55, 35.3], ["lognormal", 1.42, 1.54]),
    "skype": (["weibull", 0.64, 10.86], ["weibull", 0.63, 9.48]),
    "overnet": (["weibull", 0.85, 2.04], ["lognormal", 0.08, 1.80]),
    "planetlab": (["weibull", 0.33, 19.35], ["lognormal", 0.40, 2.45]),
}
"""The distributions of the hours for which a machine stays up, and then down, in several kinds of
network. They are fits to the data of the Failure Trace Archive.
"""


def draw(rng: random.Random, distribution: Any) -> float:
    """Return a random sample of `distribution`, in the unit of its parameters."""
    match distribution:
        case int() | float():
            return float(distribution)
        case ["exp", mean]:
            return rng.expovariate(1.0 / mean)
        case ["uniform", lo, hi]:
            return rng.uniform(lo, hi)
        case ["weibull", shape, scale]:
            return rng.weibullvariate(scale, shape)
        case ["lognormal", mu, sigma]:
            return rng.lognormvariate(mu, sigma)
    raise ValueError(f"{distribution!r} is not a valid distribution")


def residual(rng: random.Random, distribution: Any) -> float:
    """Return the remaining length of an up or down period that is already in progress.

    A random moment is more likely to fall into a long period, so periods are weighted by length.
    """
    stays = [draw(rng, distribution) for _ in range(32)]
    return rng.choices(stays, stays)[0] * rng.random()
