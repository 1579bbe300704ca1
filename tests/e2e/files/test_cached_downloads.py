"""A project with a real `from_pretrained` and a data set downloads each only once with `--cache`.

The library comes from a package index. The hub and the data set are served on loopback, where the
test counts each download.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.files.hub import TOKEN, Hub, _Handler
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs, until
from tests.e2e.indexes import needs_packages

pytestmark = [pytest.mark.full, pytest.mark.skipif(bool(probe().why), reason="it needs a sandbox")]

ROWS = random.Random(0).randbytes(3 << 20)
TOKENIZER = {
    "version": "1.0",
    "pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "vocab": {"?": 0, "hello": 1, "grid": 2}, "unk_token": "?"},
}
HEADER = """
# /// script
# dependencies = ["tokenizers<1", "huggingface_hub"]
# ///
"""
LOADS = """
import hashlib, os, urllib.request, uuid
from pathlib import Path
from tokenizers import Tokenizer

cache = Path.home() / ".cache"
print("warm" if any(path.is_file() for path in cache.rglob("*")) else "empty", flush=True)
gate()
tokenizer = Tokenizer.from_pretrained("org/model")
rows = cache / "sets/rows.bin"
if not rows.exists():
    rows.parent.mkdir(parents=True, exist_ok=True)
    part = rows.with_name(uuid.uuid4().hex)
    urllib.request.urlretrieve(os.environ["HF_ENDPOINT"] + "/org/set/resolve/main/rows.bin", part)
    part.rename(rows)
print(tokenizer.encode("hello grid").ids, hashlib.sha256(rows.read_bytes()).hexdigest())
"""
PROJECT = HEADER + GATE + LOADS
ANSWER = f"[1, 2] {hashlib.sha256(ROWS).hexdigest()}\n"
LOGS_IN = """
import os, huggingface_hub
from tokenizers import Tokenizer

print(huggingface_hub.get_token())
if "KEY" in os.environ:
    huggingface_hub.login(os.environ.pop("KEY"))
    print(Tokenizer.from_pretrained("org/private").encode("hello grid").ids)
"""


class KnowsTheUser(_Handler):
    """Also answers the request with which `huggingface_hub.login` checks a token."""

    def do_GET(self) -> None:
        if self.path != "/api/whoami-v2":
            return super().do_GET()
        user = {"name": "ada", "auth": {"accessToken": {"displayName": "lab", "role": "read"}}}
        return self._answer(200, body=json.dumps(user).encode())


@pytest.fixture
def hub() -> Iterator[Hub]:
    needs_packages("tokenizers<1")
    with contextlib.closing(Hub()) as made:
        made.RequestHandlerClass = KnowsTheUser
        files = {"tokenizer.json": json.dumps(TOKENIZER).encode()}
        made.push("org/model", files)
        made.push("org/private", files, restriction="private")
        made.push("org/set", {"rows.bin": ROWS})
        yield made


def options(hub: Hub) -> tuple[str, ...]:
    """Return the options of a job that keeps what it downloads from `hub`."""
    variables = "--env", f"HF_ENDPOINT={hub.url}", "--env", "HF_HUB_DISABLE_TELEMETRY=1"
    return "--cache", "--network", *variables


def downloads(hub: Hub) -> tuple[int, int]:
    """Return how often the model and the data set have been downloaded."""
    return hub.downloads["org/model/tokenizer.json"], hub.downloads["org/set/rows.bin"]


def files_with_token(folder: Path) -> list[Path]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return [path for path in files if TOKEN.encode() in path.read_bytes()]


def test_second_job_downloads_nothing_and_a_colleague_starts_empty(grid: Grid, hub: Hub) -> None:
    station = grid.home().start("--allow-network")
    runs(station.job(PROJECT, *options(hub)), "empty\n" + ANSWER)
    assert downloads(hub) == (1, 1)
    done = station.job(PROJECT, *options(hub))
    runs(done, "warm\n" + ANSWER)
    assert "warning" not in done.err
    assert downloads(hub) == (1, 1)
    assert [path.name for path in station.folder.iterdir()] == ["job.py"]

    colleague = grid.join(station, "--no-work")
    job = colleague.detached(PROJECT, *options(hub))
    runs(colleague("result", job), "empty\n" + ANSWER)
    assert downloads(hub) == (2, 2)
    assert len(list((station.home / "caches").iterdir())) == 2


def test_five_jobs_fill_an_empty_cache_at_once(grid: Grid, hub: Hub, tmp_path: Path) -> None:
    station = grid.home().start("--allow-network", slots=5)
    gate = Gate(tmp_path / "gate")
    jobs = [station.detached(PROJECT, *options(hub), *gate.options) for _ in range(5)]
    for job in jobs:
        until(lambda job=job: station("logs", job).out, "the job waits at the gate")
    gate.open()
    for job in jobs:
        runs(station("result", job), "empty\n" + ANSWER)
    # The library locks its files, so one job downloads for all. The data set has no lock.
    models, sets = downloads(hub)
    assert models == 1
    runs(station.job(PROJECT, *options(hub)), "warm\n" + ANSWER)
    assert downloads(hub) == (models, sets)


def test_token_of_a_login_is_neither_kept_nor_output(grid: Grid, hub: Hub) -> None:
    station = grid.home().start("--allow-network")
    done = station.job(HEADER + LOGS_IN, *options(hub), "--env", f"KEY={TOKEN}")
    runs(done, "None\n[1, 2]\n")
    assert list((station.home / "caches").rglob("tokenizer.json"))
    assert not files_with_token(station.home / "caches")
    runs(station.job(HEADER + LOGS_IN, *options(hub)), "None\n")
    assert not files_with_token(station.folder)
