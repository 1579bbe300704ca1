"""A simulation with random numbers that gives the same result each time: how long a gambler's money
lasts.

    # Each run has its own generator and seed, so it doesn't matter which machines take part.
    grid submit simulation.py
"""

import random
from statistics import mean, quantiles

import grid

MONEY, ROUNDS_MAX = 20, 5000


def play(seed):
    """Return the number of rounds that the gambler plays, which is at most `ROUNDS_MAX`."""
    generator = random.Random(seed)
    money = MONEY
    for played in range(ROUNDS_MAX):
        if not money:
            return played
        money += generator.choice((-1, 1))
    return ROUNDS_MAX


rounds = list(grid.map(play, range(500)))
print(f"mean {mean(rounds):.1f}, quartiles {quantiles(rounds)}")
playing = sum(played == ROUNDS_MAX for played in rounds)
print(f"{playing} of {len(rounds)} still play after {ROUNDS_MAX} rounds")
