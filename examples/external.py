"""Run an external program over many inputs: here `awk`, which counts the answers in a compressed
log.

    grid submit external.py

Any program that is installed on the machines will do, or one that lies beside the script.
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
