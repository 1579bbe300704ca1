"""A job's home folder is its own, except for `~/.cache` with `--cache`."""

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(probe().why), reason="it needs a sandbox")]

DOWNLOADS = """
import os, pathlib
cache = pathlib.Path.home() / ".cache"
print("has" if (cache / "set/data").exists() else "downloads")
(cache / "set").mkdir(parents=True, exist_ok=True)
(cache / "set/data").write_text("rows")
if "XDG_CACHE_HOME" in os.environ:
    assert os.popen('ls ~/.cache/..').read().split() == [cache.resolve().name]
    assert not pathlib.Path(os.environ["HF_TOKEN_PATH"]).resolve().is_relative_to(cache.resolve())
"""
LOGS_IN = """
import os
for name in ".netrc", ".git-credentials", ".aws/credentials", ".kaggle/kaggle.json", ".mine":
    path = os.path.expanduser(f"~/{name}")
    os.makedirs(os.path.dirname(path), exist_ok=True)
    open(path, "w").write("key")
"""


def test_a_cache_serves_only_its_owners_jobs_that_ask(grid: Grid) -> None:
    station = grid.found()
    runs(station.job(DOWNLOADS, "--cache"), "downloads\n")
    done = station.job(DOWNLOADS, "--cache")
    runs(done, "has\n")
    assert "warning" not in done.err
    runs(station("shell", "--", "python", "job.py", VIRTUAL_ENV=""), "has\n")
    runs(station.job(DOWNLOADS), "downloads\n")
    assert [path.name for path in station.folder.iterdir()] == ["job.py"]
    assert "--verify can't check" in station.job(DOWNLOADS, "--cache", "--verify", "quorum:2").error

    colleague = grid.join(station, "--no-work")
    runs(colleague("submit", "--cache", "--resumable", colleague.script(DOWNLOADS)), "downloads\n")


def test_logins_in_the_home_folder_are_not_output(grid: Grid) -> None:
    station = grid.found()
    assert station.job(LOGS_IN).status == 0
    assert [path.name for path in (station.folder / "grid-outside/home").iterdir()] == ["_.mine"]


def test_a_file_in_tmp_that_is_named_like_a_history_is_output(grid: Grid) -> None:
    station = grid.found()
    assert station.job("open('/tmp/.loss_history.csv', 'w').write('0.5')").status == 0
    assert (station.folder / "grid-outside/tmp/_.loss_history.csv").read_text() == "0.5"


def test_a_history_of_results_is_output_and_a_withheld_login_is_named(grid: Grid) -> None:
    station = grid.found()
    done = station.job(LOGS_IN.replace('".mine"', '".loss_history.csv", ".bash_history"'))
    assert "~/.netrc is not returned" in done.err
    returned = [path.name for path in (station.folder / "grid-outside/home").iterdir()]
    assert returned == ["_.loss_history.csv"]


@pytest.mark.parametrize(
    "how",
    [
        ("submit", "job.py"),
        ("submit", "--resumable", "job.py"),
        ("shell", "--", "python", "job.py"),
    ],
)
def test_a_hidden_folder_that_stays_behind_is_named(grid: Grid, how: tuple[str, ...]) -> None:
    station = grid.found()
    line = "cd; mkdir .runs .empty mne_data; echo 1 | tee .runs/a mne_data/b .histogram"
    station.script(f"import os; os.system({line!r})")
    done = station(*how, VIRTUAL_ENV="")
    assert done.status == 0
    assert "not returned from the sandbox: ~/.runs. " in done.err
    returned = {path.name for path in station.folder.glob("grid-outside/home/**/*")}
    assert returned == {"mne_data", "b", "_.histogram"}


FILLS = """
import os
os.makedirs(cache := os.path.expanduser("~/.cache"), exist_ok=True)
with open(f"{cache}/set", "wb") as file:
    os.posix_fallocate(file.fileno(), 0, 201_000_000)
"""


def test_a_large_cache_is_told_of_the_option_and_shows_on_the_disk_until_cleaned(
    grid: Grid,
) -> None:
    station = grid.found()
    other = grid.join(station, "--no-work")
    for options in [], ["--resumable"]:
        assert station.job(FILLS, *options).err.count("add --cache") == 1
    assert "add --cache" not in station.job(FILLS, "--cache").err
    assert other("status", station.id, "--json").json["disk"]["job_caches"] >= 201_000_000
    assert "of jobs' ~/.cache" in other("status", station.id).out

    cleaned = until(lambda: (done := station("clean", "--json").json)["caches"] and done, "cleaned")
    assert cleaned["freed_bytes"] >= 201_000_000
    assert other("status", station.id, "--json").json["disk"]["job_caches"] == 0
