"""Real TensorBoard and offline wandb follow a resumable training through a pause.

The test types the commands of the manual's "Train for days" and "Files of a running job". Both
tools come from a package index. The job has no network, so wandb can reach no server.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S
from tests.e2e.gates import Gate
from tests.e2e.grids import Grid, until
from tests.e2e.indexes import python_with

pytestmark = [pytest.mark.full, pytest.mark.skipif(bool(probe().why), reason="it needs a sandbox")]

PACKAGES = ["tensorboard", "setuptools<81", "wandb"]
TRAIN = f"""
# /// script
# dependencies = {json.dumps(PACKAGES)}
# ///
import os, signal, sys, time
from pathlib import Path
import wandb
from tensorboard.summary import Writer

stopping = []
def stop_after_this_step(*_):
    stopping.append(True)
    os.write(1, b"stopping\\n")
if "--handle-sigterm" in sys.argv:
    signal.signal(signal.SIGTERM, stop_after_this_step)
checkpoint = Path("checkpoint")
done = int(checkpoint.read_text()) if checkpoint.exists() else 0
writer = Writer("runs")
with wandb.init(mode="offline", project="lab") as run:
    print("from", done, flush=True)
    for step in range(done + 1, 7):
        # A resumable script can't import grid, as `gates.GATE` does.
        while int(Path(os.environ["GATE"]).read_text()) < step:
            time.sleep(0.01)
        writer.add_scalar("loss", 1 / step, step)
        writer.flush()
        run.log({{"loss": 1 / step}}, step=step)
        Path("new").write_text(str(step))
        os.replace("new", checkpoint)
        print("step", step, flush=True)
        if stopping:
            break
writer.close()
"""
PRINTS_WANDB_STEPS = """
import struct, sys, zlib
from pathlib import Path
from wandb.proto.wandb_internal_pb2 import Record

# A run file is a log in LevelDB's format. These are shorter than its blocks, so no record is split.
for path in sorted(Path(sys.argv[1]).glob("offline-run-*/*.wandb")):
    data, offset = path.read_bytes(), 7
    assert data.startswith(b":W&B"), f"{path} has {len(data)} bytes and no header"
    while offset < len(data):
        checksum, size, kind = struct.unpack_from("<IHB", data, offset)
        body = data[offset + 7 : offset + 7 + size]
        assert checksum == zlib.crc32(bytes([kind]) + body), (path, offset)
        offset += 7 + size
        if (record := Record.FromString(body)).HasField("history"):
            print(record.history.step.num)
"""
"""A program that checks the offline runs in a folder. wandb's own reader needs its server."""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of the user's laptop, which has both tools."""
    return python_with(tmp_path_factory.mktemp("tools"), *PACKAGES)


@contextlib.contextmanager
def tensorboard(python: Path, folder: Path) -> Iterator[Callable[[], list[int]]]:
    """Let TensorBoard watch a folder. Yield a function that returns the steps of its curve."""
    log = folder.with_name("tensorboard.log")
    words = "--logdir", folder, "--host=127.0.0.1", "--port=0", "--reload_interval=1"
    with log.open("w") as file:
        process = subprocess.Popen([python.with_name("tensorboard"), *words], stderr=file)
    try:
        url = until(lambda: re.search(r"at (http://127\S+)", log.read_text()), "it listens")[1]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def steps() -> list[int]:
            try:
                with opener.open(f"{url}data/plugin/scalars/scalars?run=runs&tag=loss") as answer:
                    return [step for _, step, _ in json.load(answer)]
            except urllib.error.HTTPError as error:
                error.close()  # It has not found the curve yet.
                return []

        yield steps
    finally:
        process.terminate()
        process.wait(PATIENCE_S)


@pytest.mark.parametrize("handles_sigterm", [False, True])
def test_curves_move_through_a_pause_and_have_every_step(
    grid: Grid, python: Path, tmp_path: Path, handles_sigterm: bool
) -> None:
    laptop = grid.home("laptop").start("--no-work")
    first = grid.home("first").start(laptop.invite)
    gate = Gate(tmp_path / "gate")
    laptop.script(TRAIN, "train.py")
    variables = *gate.options, "--env", "WANDB_ERROR_REPORTING=false"
    arguments = ["--handle-sigterm"] if handles_sigterm else []
    done = laptop("submit", "-d", "--resumable", *variables, "train.py", *arguments)
    assert done.status == 0, done.err
    job, live = done.out.strip(), laptop.folder / "live"

    def prints(line: str) -> None:
        until(lambda: line in laptop("logs", "train.py").out, f"the training prints {line!r}")

    def trains_to(step: int) -> None:
        gate.open(step)
        prints(f"step {step}")
        done = laptop("result", "train.py", "-o", "live", "--now")
        assert done.status == 0, done.err
        until(lambda: steps() == [*range(1, step + 1)], f"TensorBoard shows step {step}")

    prints("from 0")
    grid.home("second").start(laptop.invite)
    until(lambda: len(laptop.show(job)["replicas"]) == 3, "the second machine has the job")
    with tensorboard(python, live) as steps:
        for step in 1, 2, 3:
            trains_to(step)
        pausing = first.begin("pause")
        if handles_sigterm:
            prints("stopping")
            gate.open(4)
        assert pausing.finish().status == 0
        until(lambda: laptop("logs", job).out.count("from ") == 2, "the training starts again")
        log = laptop("logs", job)
        assert f"from {4 if handles_sigterm else 3}" in log.out, log.err
        assert "starts again on second" in log.err
        for step in 4, 5:
            trains_to(step)
        gate.open()
        done = laptop("result", "train.py", "-o", "live")
        assert done.status == 0, done.err
        assert done.err.count("left out: ") <= 1, done.err
        assert "warning" not in done.err
        until(lambda: steps() == [1, 2, 3, 4, 5, 6], "TensorBoard shows every step")

    command = [python, "-c", PRINTS_WANDB_STEPS, live / "wandb"]
    read = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (read.returncode, read.stdout.split()) == (0, [*"123456"]), read.stderr
