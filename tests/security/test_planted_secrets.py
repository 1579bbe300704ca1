"""Plants made-up secrets in a project and its environment, and submits it in each way.

The colleague's machine runs every job and keeps a copy of it. None of the secrets may be found in
its home or in its processes afterwards, nor by the job itself while it runs.
"""

from __future__ import annotations

import contextlib
import os
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.grids import NO_PACKAGES, Command, Grid, Peer
from tests.e2e.scripts.test_submitted_notebooks import notebook
from tests.packing.test_pack import write

pytestmark = pytest.mark.slow

PLANTED = "madeupswordfish"
GIVEN = "madeupbarracuda"
"""The user passes this token on purpose, so processes may have it, but it may not be stored."""
ODD = {"DBPW": "letmein", "OTP": "493817", "STRIPE": PLANTED, "DB": f"pg://me:{PLANTED}@host"}
"""Secrets with short values, or with names that mark none."""
KEY = f"-----BEGIN OPENSSH PRIVATE KEY-----\n{PLANTED}\n-----END OPENSSH PRIVATE KEY-----\n"
SEARCH = (
    "cat data/rows.csv; env | grep -e sword.ish -e 'let.ein' -e '4938.7'; find . -type f -printf '%b %p\\n' | grep -v '^0 '"
    " | cut -d ' ' -f 2 | xargs grep -l 'upsword[f]ish' || true"
)
"""This shell code prints the ordinary input, and any secret that it can find. It passes over the
placeholders, which have no blocks, because reading one would stop the job.
"""
LOOK = f"""
import os, subprocess, sys
def look():
    assert "rate" in open("settings.yaml").read()
    done = subprocess.run({SEARCH!r}, shell=True, capture_output=True, text=True)
    print("401 for", os.environ["GIVEN_TOKEN"], file=sys.stderr)
    return done.stdout
"""
FILES = {
    "settings.yaml": "rate: 0.5\ninput: data\nidentity: id_ed25519\nupload: data/deploy.txt\n",
    "id_ed25519": KEY,
    "data/rows.csv": "rowmarker\n",
    "data/deploy.txt": KEY,
    "data/.netrc": f"machine example.org login me password {PLANTED}\n",
    ".env": f"SERVICE_API_KEY={PLANTED}\n",
    "calls.py": LOOK + "import grid\nprint(grid.submit(look).result(), end='')",
    "plain.py": LOOK + "print(look(), end='')",
    "run.sh": f"echo 401 for $GIVEN_TOKEN >&2; grep -q rate settings.yaml && {SEARCH}\n",
    "slurm.sh": f"#!/bin/bash\n#SBATCH --export=NONE\ngrep -q rate settings.yaml && {SEARCH}\n",
    "study.ipynb": notebook(LOOK, "print(look(), end='')"),
}
CONNECTED = f"""{NO_PACKAGES}
import os, subprocess, grid
os.environ["EARLY_TOKEN"] = os.environ["CLOUD_SECRET_KEY"]
with grid.connect():
    os.environ["LATE_PASSWORD"] = os.environ["CLOUD_SECRET_KEY"]
    print(grid.submit(subprocess.getoutput, "echo rowmarker; env | grep -e sword.ish -e let.ein -e 4938.7").result())
"""


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Peer, Peer]]:
    """The user's laptop, which takes no work, and the colleague's machine."""
    with Grid(tmp_path_factory.mktemp("planted"), shared=True) as grid:
        laptop = grid.home("laptop").start("--no-work")
        yield laptop, grid.join(laptop, slots=2)


def traces(peer: Peer, text: str) -> list[str]:
    """Return the files in a peer's home that have `text`, as it is or compressed."""
    found = []
    # Unlike `rglob`, `walk` passes over a workspace that the peer removes meanwhile.
    for path in (Path(top, name) for top, _, names in os.walk(peer.home) for name in names):
        with contextlib.suppress(OSError, zlib.error):
            if "envs" not in path.parts and path.is_file():
                data = path.read_bytes()
                if text.encode() in data or text.encode() in zlib.decompressobj(47).decompress(
                    data
                ):
                    found.append(str(path))
    return found


def processes_with(peer: Peer, text: str) -> list[list[str]]:
    """Return the commands of a peer's processes whose variables or arguments have `text`."""
    found = []
    for pid in peer.processes():
        with contextlib.suppress(OSError):
            parts = (Path(f"/proc/{pid.number}/{name}") for name in ("environ", "cmdline"))
            if any(text.encode() in part.read_bytes() for part in parts):
                found.append(pid.arguments)
    return found


@pytest.mark.parametrize(
    "way",
    [
        "submit calls.py",
        "submit -d --as-is plain.py",
        "submit -- sh run.sh",
        "submit --each-value a run.sh",
        "submit slurm.sh",
        "submit --resumable plain.py",
        "shell -- sh run.sh",
        pytest.param("submit -d study.ipynb", marks=pytest.mark.full),
        "connect",
    ],
)
def test_no_planted_secret_reaches_a_colleague(peers, way, tmp_path) -> None:
    laptop, colleague = peers
    laptop.folder = tmp_path
    for name, text in FILES.items():
        write(tmp_path, name, text)
    token = GIVEN + way.replace(" ", "")
    variables = {"CLOUD_SECRET_KEY": PLANTED, "GIVEN_TOKEN": token, **ODD}
    if way == "connect":
        words = [sys.executable, laptop.script(CONNECTED, "connected.py")]
        done = Command(words, laptop.environment(**variables), tmp_path).finish()
    else:
        verb, *words = way.split()
        done = laptop(verb, "--env", "GIVEN_TOKEN", *words, **variables)
        if "-d" in words:
            assert done.status == 0, done.err
            done = laptop("result", done.out.strip(), "-o", "out")
    # A Slurm script's output is in its log file.
    logs = [path.read_text() for path in tmp_path.glob("slurm-*.out")]
    assert (done.status, [*logs, done.out][0]) == (0, "rowmarker\n"), done

    assert traces(colleague, "rowmarker")
    assert traces(colleague, PLANTED) == traces(colleague, ODD["DBPW"]) == []
    # A notebook keeps its cells' stderr in a file of the user's, which is never altered.
    assert "ipynb" in way or traces(colleague, token) == []
    assert processes_with(colleague, PLANTED) == []
