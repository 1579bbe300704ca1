"""Scripts that make so many calls that their history moves into volumes on disk."""

from grid.scheduler.actors.volumes import VOLUME_BYTES
from grid.scheduler.recorder import INLINE_JOB_BYTES
from tests.e2e.gates import GATE
from tests.e2e.grids import runs
from tests.e2e.reuse.conftest import summary
from tests.e2e.survival.jobs import NOTE
from tests.program import until

RESULT_BYTES, ANSWER_BYTES = 1500, 15_000
"""Values of these sizes lie in the log itself, so a few calls make a history that must move."""
MAPS = INLINE_JOB_BYTES // RESULT_BYTES // 12
"""The maps in each part. The results of three parts are enough for a volume."""
CALLS = 2 * VOLUME_BYTES // ANSWER_BYTES
"""The answers to this many calls are enough for a volume."""
LONG_SCRIPT = f"""{NOTE}
import random

class Total:
    def __init__(self):
        self.value = 0

    def add(self, number, padding=0):
        self.value += number
        return self.value, random.Random(self.value).randbytes(padding)

def step(part, number):
    note("+", part)
    return (3 * number + 1) % 1009, random.Random(number).randbytes({RESULT_BYTES})

def report(number):
    note("+", 4)
    gate(5)
    total.add(number).result()

total, best = grid.actor(Total), 0
for part in range(4):
    gate(part)
    each_of = grid.map_unordered if part % 2 else grid.map
    if part == 3:
        for _ in range({CALLS}):
            total.add(1, {ANSWER_BYTES}).result()
    for _ in range({MAPS}):
        best = sum(value for value, _ in each_of(step, [part] * 2, [best, best + 1]))
    print("part", part, best, total.add(best).result()[0], flush=True)
gate(4)
list(grid.map(report, range(30)))
print("all", total.add(0).result()[0])
"""


LONG_TYPO = f"""{GATE}
import random
import grid

def noise(number):
    return random.Random(number + 1).randbytes({RESULT_BYTES})

print(sum(len(grid.submit(noise, number).result()) for number in range({6 * MAPS})), flush=True)
gate()
grid.submit(noise, "typo").result()
"""


def long_output():
    """Return the output of `LONG_SCRIPT`."""
    text, best, total = "", 0, 0
    for part in range(4):
        for _ in range(MAPS):
            best = sum((3 * number + 1) % 1009 for number in (best, best + 1))
        total += best + (CALLS if part == 3 else 0)
        text += f"part {part} {best} {total}\n"
    return f"{text}all {total + sum(range(30))}\n"


def check_typo_is_reused(machine, job, gate):
    """Check that a machine reads the trace of a job of `LONG_TYPO`, and reuses all its results."""
    assert machine("wait", job).status == 1

    def failed_calls():
        return [
            task["arguments"] for task in machine("tasks", job, "--failed", "--json").json["tasks"]
        ]

    # A failed task is listed without its arguments until its machine's trace has arrived.
    until(lambda: failed_calls() == ["('typo')"], "the trace shows the failed call")
    done = machine.job(LONG_TYPO.rpartition("grid.submit")[0], "--reuse", job, *gate.options)
    runs(done, f"{6 * MAPS * RESULT_BYTES}\n")
    count = f"{6 * MAPS:,}"
    assert summary(done) == f"{count} of {count}"
