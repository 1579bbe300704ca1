"""Run an external program on many inputs. Here `awk` counts the status codes in compressed logs.

    grid submit external.py

You can run any program that is installed on the machines or is stored next to the script.
"""

import subprocess
from pathlib import Path

import grid

PROGRAM = (
    "{ if ($9 ~ /^[0-9]+$/) count[$9]++ } END { for (status in count) print status, count[status] }"
)


def count(log):
    unpacked = subprocess.run(["gzip", "-dc", log], capture_output=True, check=True).stdout
    done = subprocess.run(["awk", PROGRAM], input=unpacked, capture_output=True, check=True)
    return dict(line.split() for line in done.stdout.decode().splitlines())


logs = sorted(Path("logs").iterdir())
for log, answers in zip(logs, grid.map(count, logs)):
    print(log.name, *(f"{status}: {answers[status]}" for status in sorted(answers)))
