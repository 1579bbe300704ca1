"""A job with large inputs and large output files, and the exact results that it must have.

The tasks of the first map each read an input and write a large file. Those of the second map each
read all these files, so a file crosses machines wherever the tasks run. They also read inputs that
no task has opened before. Every task appends a line to a common file.

The tasks of the maps wait at the gates 1 and 3, and the script waits at gate 2 between the maps.
"""

import hashlib
import random

from tests.e2e.grids import runs
from tests.e2e.survival.jobs import NOTE

TASKS = 12
INPUT_BYTES = 3_000_000
"""Each task has an input of this size. Together they exceed 64 MiB, and are fetched on demand."""
FILE_BYTES = 1_200_000
"""A task's file of 1 MiB or more stays on the task's machine."""

SCRIPT = f"""{NOTE}
import hashlib, sys
from pathlib import Path

def finish(name, number, data):
    Path(name, str(number)).write_bytes(data[-{FILE_BYTES}:])
    with open("common.txt", "a") as file:
        print(name, number, file=file)
    return hashlib.sha256(data).hexdigest()

def first(number):
    note("+", "first")
    gate(1)
    return finish("first", number, Path(f"inputs/{{number}}").read_bytes())

def second(number):
    note("+", "second")
    gate(3)
    paths = [*sorted(Path("first").iterdir()), Path(f"inputs/{{{TASKS} + number}}")]
    return finish("second", number, b"".join(path.read_bytes() for path in paths))

note("+", "script")
if not grid.resume(False):
    os.mkdir("first")
    print(*grid.map(first, range({TASKS})), sep="\\n", flush=True)
    if "--checkpoint" in sys.argv:
        grid.checkpoint(True)
print("between the maps", flush=True)
gate(2)
os.mkdir("second")
print(*grid.map(second, range({TASKS})), sep="\\n")
"""


def _input(number):
    return random.Random(number).randbytes(INPUT_BYTES)


def _digest(data):
    return hashlib.sha256(data).hexdigest()


def prepare(machine):
    """Write the script and its inputs, and return the last arguments of `grid submit`."""
    (machine.folder / "inputs").mkdir()
    for number in range(2 * TASKS):
        (machine.folder / "inputs" / str(number)).write_bytes(_input(number))
    return "--file", "inputs", machine.script(SCRIPT)


def check(done, folder):
    """Check the output of `grid submit` or `grid result`, and all files in its output `folder`."""
    firsts = b"".join(_input(number)[-FILE_BYTES:] for number in sorted(range(TASKS), key=str))
    lines, files, common = [], {}, ""
    for name in ("first", "second"):
        for number in range(TASKS):
            data = _input(number) if name == "first" else firsts + _input(TASKS + number)
            lines.append(_digest(data))
            files[f"{name}/{number}"] = _digest(data[-FILE_BYTES:])
            common += f"{name} {number}\n"
    lines.insert(TASKS, "between the maps")
    runs(done, "".join(f"{line}\n" for line in lines))
    assert (folder / "common.txt").read_text() == common
    assert {
        str(path.relative_to(folder)): _digest(path.read_bytes())
        for path in folder.rglob("*")
        if path.is_file() and path.name != "common.txt"
    } == files
