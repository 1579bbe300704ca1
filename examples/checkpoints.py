"""A long job that saves its progress, and continues from there when it is started again.

    grid submit checkpoints.py       # run it again to continue with the next numbers

The script counts prime numbers, one block of numbers at a time. Every few blocks, it saves the
count in primes.json next to the script.
"""

import json
from pathlib import Path

import grid

CHECKPOINT = Path("primes.json")
BLOCK, BLOCKS_A_RUN, BLOCKS_A_SAVE = 20_000, 12, 4


def count_primes(start):
    """Count the primes in [start, start + BLOCK) with a sieve."""
    sieve = bytearray([1]) * BLOCK
    for divisor in range(2, int((start + BLOCK) ** 0.5) + 1):
        first = max(divisor * divisor, -(-start // divisor) * divisor)
        sieve[first - start :: divisor] = bytes(len(range(first - start, BLOCK, divisor)))
    return sum(sieve) - (2 if start == 0 else 0)


state = json.loads(CHECKPOINT.read_text()) if CHECKPOINT.exists() else {"next": 0, "primes": 0}
print(f"begins at {state['next']}")
for _ in range(BLOCKS_A_RUN // BLOCKS_A_SAVE):
    starts = range(state["next"], state["next"] + BLOCKS_A_SAVE * BLOCK, BLOCK)
    state["primes"] += sum(grid.map(count_primes, starts))
    state["next"] = starts[-1] + BLOCK
    CHECKPOINT.write_text(json.dumps(state))
print(f"{state['primes']} primes below {state['next']}")
