"""Tests scripts that use the real PyTorch, which `.ci/run training` installs.

The peers borrow this environment's packages, so that they needn't install gigabytes.
"""

import importlib.util
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.api.test_embedded import run
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival import jobs
from tests.program import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.clocks("failures"),
    pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="PyTorch is not installed"),
]

SITE = sysconfig.get_path("purelib")
BORROWING = f"""
import importlib, os, sys
sys.path.append({SITE!r})
borrow = importlib.import_module
"""


def lending(grid: Grid, count: int) -> list[Peer]:
    grid.options += ["--share", SITE]
    return jobs.grow(grid, count)


def test_example_resumes_with_the_same_weights(tmp_path: Path) -> None:
    done = run(tmp_path, (ROOT / "examples" / "torch_checkpoints.py").read_text())
    assert done.stdout == "resumed at epoch 5 with the same weights: True\n", done.stderr


SETTINGS = """
import os, torch, grid
os.environ["GRID_SLOTS"] = "1"
given = torch.ones(2, 2), torch.nn.Linear(2, 2)

def look(x, layer):
    with torch.autocast("cpu"):
        own = (x @ x).dtype
    modes = torch.backends.cudnn.deterministic, torch.get_float32_matmul_precision()
    return str((layer(x).dtype, own, x.device, torch.empty(1).device, modes)), x

def compare():
    (text, x), (plain, _) = grid.submit(look, *given).result(), look(*given)
    assert text == plain and x.equal(given[0]), (text, plain)
    seen.add(text)

seen = set()
FIRST
torch.backends.cudnn.deterministic = True
compare()
for dtype in torch.float16, torch.bfloat16:
    with torch.autocast("cpu", dtype):
        compare()
    compare()
torch.backends.cuda.matmul.allow_tf32 = True
compare()
for name in "medium", "highest":
    torch.set_float32_matmul_precision(name)
    compare()
with torch.device("meta"):
    compare()
compare()
for device in "meta", None:
    torch.set_default_device(device)
    compare()
torch.backends.cuda.matmul.fp32_precision = "tf32"
print(len(seen), grid.submit(lambda: torch.backends.cuda.matmul.fp32_precision).result())
"""


@pytest.mark.parametrize("first", ["", "compare(); seen.clear()"], ids=["inherited", "sent"])
def test_tasks_compute_with_the_scripts_settings(tmp_path: Path, first: str) -> None:
    done = run(tmp_path, SETTINGS.replace("FIRST", first))
    assert (done.stdout, done.stderr) == ("6 tf32\n", "")


VIEWS = """
import torch, grid
flat = torch.zeros(6)
layer = torch.nn.Linear(2, 2)
layer.weight.data, layer.bias.data = flat[:4].view(2, 2), flat[4:]

def objective(value):
    flat.fill_(value)
    return layer(torch.ones(2)).sum().item()

with grid.Pool() as pool:
    print(pool.map(objective, [1, 2]))
print(grid.submit(lambda part: part.untyped_storage().nbytes(), torch.zeros(1 << 20)[:2]).result())
"""


def test_views_stay_views_and_a_slice_travels_alone(tmp_path: Path) -> None:
    done = run(tmp_path, VIEWS)
    assert done.stdout == "[6.0, 12.0]\n8\n", done.stderr


SEEDED = """
import grid
torch = borrow("torch")
draw = lambda _: torch.rand(1).item()
print(draw(0), *grid.map(draw, range(2)))
grid.setup(lambda: torch.manual_seed(5) and None)
print(grid.submit(draw, 0).result() == torch.rand(1, generator=torch.manual_seed(5)).item())
"""


def test_seed_covers_torch_unless_the_user_has_seeded_it(grid: Grid) -> None:
    (peer,) = lending(grid, 1)
    first, same, other = (peer.job(BORROWING + SEEDED, "--seed", seed).out for seed in "778")
    assert first == same != other
    *drawn, is_users = first.split()
    assert (len(set(drawn)), is_users) == (3, "True")


SWEEP = """
import argparse, logging
# Hydra 1.3 has a help text that is no string, which argparse refuses from Python 3.14 on.
argparse._ActionsContainer._check_help = lambda *_: None
torch, hydra, tqdm = map(borrow, ("torch", "hydra", "tqdm"))
log = logging.getLogger("sweep")
torch.manual_seed(0)
inputs, start = torch.randn(32, 2), torch.nn.Linear(2, 1)

def train(rate):
    if "DIARY" in os.environ:
        with open(os.environ["DIARY"], "a") as diary:
            print(rate, file=diary)
    model = borrow("copy").deepcopy(start)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    for _ in tqdm.trange(20):
        optimizer.zero_grad()
        (loss := (model(inputs) - 1).square().mean()).backward()
        optimizer.step()
    torch.save(model.state_dict(), f"checkpoints/{rate}.pt")
    log.info("rate %s has the loss %.6f", rate, loss.item())
    return loss.item()

@hydra.main(version_base=None)
def main(config):
    os.makedirs("checkpoints")
    for part in range(1, 4):
        rates = [part / 10 + step / 100 for step in range(4)]
        print("part", part, min(tqdm.tqdm(mapped(train, rates), total=4)), flush=True)
        gate(part)

import grid
mapped = grid.map if "DIARY" in os.environ else map
main()
"""


def files_of(folder: Path) -> dict[str, object]:
    """Return a sweep's checkpoints and log, without the times."""
    (log,) = folder.glob("outputs/*/*/*.log")
    found = {path.name: path.read_bytes() for path in folder.glob("checkpoints/*")}
    return {**found, "log": sorted(re.findall(r"rate .*", log.read_text()))}


def test_sweep_loses_its_leader_twice_and_repeats_nothing(grid: Grid, tmp_path: Path) -> None:
    text, serial = BORROWING + GATE + SWEEP, tmp_path / "serial"
    serial.mkdir()
    (serial / "job.py").write_text(text)
    wanted = subprocess.check_output([sys.executable, "job.py"], cwd=serial, text=True)
    peers, gate, diary = lending(grid, 3), Gate(tmp_path / "gate"), tmp_path / "diary"
    jobs.can_come_back(peers)
    job = peers[0].detached(text, *gate.options, "--env", f"DIARY={diary}")
    for part in (1, 2):
        until(lambda part=part: peers[0]("logs", job).out.count("part ") == part, "a part is done")
        (leader,) = [peer for peer in peers if peer.id == peers[0].show(job)["leader"]]
        leader.kill()
        peers.sort(key=lambda peer: not peer.running)
        until(lambda old=leader: peers[0].show(job)["leader"] not in ("", old.id), "a takeover")
        jobs.revive(peers)
        gate.open(part)
    gate.open()
    done = peers[0]("result", job, "-o", str(tmp_path / "out"))
    assert done.status == 0, done.err
    assert re.findall("part .*", done.out) == re.findall("part .*", wanted)
    assert files_of(tmp_path / "out") == files_of(serial)
    assert len(diary.read_text().split()) == 12, peers[0]("logs", job).err


def test_actor_that_is_rebuilt_from_a_snapshot_continues_its_random_numbers(tmp_path: Path) -> None:
    script = """
        import os, grid, torch

        class Dice:
            def __init__(self):
                torch.manual_seed(1)
            def roll(self, padding):
                return torch.rand(1).item()
            def crash_once(self):
                if not os.path.exists("crashed"):
                    open("crashed", "w").close()
                    os._exit(1)

        dice = grid.actor(Dice)
        # These arguments are large enough to make a snapshot due.
        rolls = [dice.roll(bytes(10_000)).result() for _ in range(150)]
        dice.crash_once()
        rolls.append(dice.roll(b"").result())
        serial = Dice()
        print(rolls == [serial.roll(b"") for _ in rolls])
        """
    done = run(tmp_path, script)
    assert done.stdout == "True\n", done.stderr


def test_the_check_of_a_tensor_gives_no_warning() -> None:
    import torch

    from grid.api.as_is.inherited import _is_shared_array

    tensors = torch.ones(2), torch.ones(2).share_memory_()
    storages = [tensor.__reduce_ex__(2)[1][0] for tensor in tensors]
    assert [*map(_is_shared_array, storages)] == [False, True]
