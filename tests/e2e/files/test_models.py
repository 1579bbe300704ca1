"""Tests that jobs on real peers load the models of `--file hf://…` with `huggingface_hub`."""

from __future__ import annotations

import contextlib
import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest
from blake3 import blake3

from tests.e2e.files.hub import TOKEN, Hub
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.survival import jobs

pytestmark = pytest.mark.slow

WEIGHTS = os.urandom(3 << 20)
FILES = {"config.json": b"{}", "onnx/model.onnx": WEIGHTS, "__init__.py": b""}
SITE = sysconfig.get_path("purelib")
BORROW = "--env", f"SITE={SITE}"
LIBRARY = """
import importlib, os, sys
from pathlib import Path
import grid

def hub():
    sys.path.append(os.environ["SITE"])
    return importlib.import_module("huggingface" + "_hub")
"""
"""The beginning of a script that borrows this environment's library, to save an installation."""


@pytest.fixture
def hub() -> Iterator[Hub]:
    with contextlib.closing(Hub()) as made:
        yield made


def stored(peer: Peer) -> tuple[int, int]:
    """Return the inode and the modification time of the weights in the peer's blob store."""
    (path,) = (peer.home / "blobs").rglob(blake3(WEIGHTS).hexdigest()[2:])
    return path.stat().st_ino, path.stat().st_mtime_ns


@pytest.mark.clocks("failures")
def test_private_model_outlives_its_submitter_and_serves_the_next_job(
    grid: Grid, hub: Hub, tmp_path: Path
) -> None:
    grid.options = ["--share", SITE]
    first, *others = peers = jobs.grow(grid, 3)
    hub.push("org/model", FILES, "v1", "private")
    user = hub.variables(tmp_path / "cache") | {"HF_TOKEN": TOKEN}
    gate = Gate(tmp_path / "gate")
    script = """
folder = hub().snapshot_download("org/model")

def look(_):
    gate()
    path = hub().hf_hub_download("org/model", "onnx/model.onnx")
    assert path == f"{folder}/onnx/model.onnx", (path, folder)
    return os.path.getsize(path)

print(sorted(os.listdir(folder)), set(grid.map(look, range(12))), grid.files())
"""
    options = "-d", *BORROW, "--file", "hf://org/model@v1", *gate.options
    done = first("submit", *options, first.script(GATE + LIBRARY + script), **user)
    assert "the model is private, but all members of the grid can read" in done.err
    until(lambda: gate.seen(*(peer.id for peer in peers)), "each peer runs a task")
    before = [stored(peer) for peer in others]
    first.kill()
    gate.open()
    second, job = others[0], done.out.strip()
    assert second("wait", job).status == 0, second("logs", job).err
    assert second("logs", job).out.startswith(
        f"['__init__.py', 'config.json', 'onnx'] {{{len(WEIGHTS)}}} [File('job.py'"
    )
    assert second("result", "--json", job).json["files"] == []

    # The next job consists of commands, and has other input files.
    (second.folder / "other.txt").write_text("other\n")
    command = 'cat other.txt; stat -Lc %i "$HF_HUB_CACHE"/*/snapshots/*/onnx/model.onnx'
    options = "--file", "other.txt", "--file", "hf://org/model@v1/onnx"
    done = second("submit", *options, "--", "sh", "-c", command, **user)
    assert done.out in [f"other\n{inode}\n" for inode, _ in before], done.err
    assert [stored(peer) for peer in others] == before
    assert hub.downloads["org/model/onnx/model.onnx"] == 1
    # The peers may still be removing the job's workspaces, which os.walk tolerates.
    for folder, _, names in (each for peer in peers for each in os.walk(peer.home)):
        for path in (Path(folder, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                assert not (path.is_file() and TOKEN.encode() in path.read_bytes()), path


def test_job_with_the_network_adds_to_its_cache_within_the_limits_of_the_machine(
    grid: Grid, hub: Hub, tmp_path: Path
) -> None:
    peer = grid.home().start("--share", SITE, "--allow-network", "--scratch", "8M")
    hub.push("org/model", FILES)
    hub.push("org/other", {"config.json": b"other"})
    user = hub.variables(tmp_path / "cache")
    script = """
get = hub().hf_hub_download
print(os.path.getsize(get("org/model", "onnx/model.onnx")))
print(Path(get("org/other", "config.json")).read_text())
try:
    get("org/model", "optional.json")
except hub().errors.EntryNotFoundError:
    print(len(list(Path(os.environ["HF_HUB_CACHE"]).glob("*/.no_exist/*/optional.json"))))
"""
    options = "--network", "--env", "HF_ENDPOINT", "--env", "HF_HUB_DISABLE_TELEMETRY", "--file"
    done = peer(
        "submit", *BORROW, *options, "hf://org/model", peer.script(LIBRARY + script), **user
    )
    runs(done, f"{len(WEIGHTS)}\nother\n1\n")
    assert hub.downloads["org/model/onnx/model.onnx"] == 1
    assert os.listdir(peer.folder) == ["job.py"]

    hub.push("org/large", {"weights": bytes(9 << 20)})
    done = peer("submit", "--file", "hf://org/large", peer.script(""), **user)
    assert done.status != 0
    assert "the job's models take 9 MiB, but peer0 has room for 8 MiB" in done.err


@pytest.mark.parametrize("has_sandbox", [True, False])
def test_cache_keeps_the_downloads_beside_a_sent_model(
    grid: Grid, hub: Hub, tmp_path: Path, has_sandbox: bool
) -> None:
    peer = grid.home()
    (tmp_path / "home/.cache").mkdir(parents=True)
    if not has_sandbox:
        peer.wrapper += ["env", "GRID_SANDBOX=off", f"HOME={tmp_path}/home"]
    peer.start("--share", SITE, "--allow-network")
    hub.push("org/model", FILES)
    hub.push("org/other", {"config.json": b"other"})
    script = """
print(Path(hub().hf_hub_download("org/other", "config.json")).read_text())
data_sets = Path(hub().constants.HF_HOME, "datasets")
print(data_sets.exists(), os.path.getsize(hub().hf_hub_download("org/model", "onnx/model.onnx")))
data_sets.mkdir(parents=True, exist_ok=True)
"""
    options = "--network", "--env", "HF_ENDPOINT", "--env", "HF_HUB_DISABLE_TELEMETRY", "--cache"
    words = *BORROW, *options, "--file", "hf://org/model", peer.script(LIBRARY + script)
    user = hub.variables(tmp_path / "cache")
    runs(peer("submit", *words, **user), f"other\nFalse {len(WEIGHTS)}\n")
    top = peer.home if has_sandbox else tmp_path / "home"
    until(lambda: [*top.glob("**/huggingface/hub/models--org--other")], "the download is kept")
    runs(peer("submit", *words, **user), f"other\nTrue {len(WEIGHTS)}\n")
    assert hub.downloads["org/other/config.json"] == 1
    assert not [*top.glob("**/huggingface/hub/models--org--model")]
