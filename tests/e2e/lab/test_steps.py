"""Jobs that wait for earlier jobs, and the files that they get from them."""

import os
from pathlib import Path

import pytest

from tests.e2e.grids import Peer, runs
from tests.e2e.lab.labs import queue

HELD = 'until [ -e "$GATE" ]; do sleep 0.05; done; '


@pytest.fixture
def peer(three: list[Peer], tmp_path: Path) -> Peer:
    three[0].folder = tmp_path / "project"
    three[0].folder.mkdir()
    return three[0]


def test_failure_ends_the_steps_that_needed_success(peer: Peer, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    script = HELD + "echo half > half.txt; exit 3"
    first = queue(peer, "--name", "first", "--env", f"GATE={gate}", "--", "sh", "-c", script)
    strict = queue(peer, "--name", "strict", "--after", first, "--", "true")
    last = queue(peer, "--after", strict, "--", "true")
    lenient = queue(peer, "--dependency", f"afterany:{first}", "--", "cat", "half.txt")
    assert peer.show(strict)["waits_for"] == [f"first ({first[:8]})"]
    gate.touch()

    done = peer("wait", strict)
    assert done.status == 125
    assert f"the job did not start, because first ({first[:8]}) has failed" in done.error
    assert f"strict ({strict[:8]}) has failed" in peer("wait", last).error
    runs(peer("result", lenient), "half\n")


def test_waiting_step_can_be_cancelled_and_its_time_limit_waits_too(
    peer: Peer, tmp_path: Path
) -> None:
    first = queue(peer, "--env", f"GATE={tmp_path / 'gate'}", "--", "sh", "-c", HELD)
    second = queue(peer, "--timeout", "0.001s", "--after", first, "--", "true")
    third = queue(peer, "--after", second, "--", "true")
    assert peer.show(second)["state"] == "pending"
    assert peer("cancel", second).status == 0
    assert "was cancelled" in peer("wait", third).error
    assert peer("cancel", first).status == 0


READER = """
import hashlib, pathlib, grid

def digest(file):
    with file.open("rb") as opened:
        return str(file), hashlib.md5(opened.read()).hexdigest()

for name, text in grid.map(digest, grid.files("../made/*")):
    print(text, name.removeprefix("../made/"), sep="  ")
"""


def test_script_in_another_folder_gets_small_and_large_files(peer: Peer) -> None:
    top = peer.folder
    for name in ("made", "reader"):
        (top / name).mkdir()
    peer.folder = top / "made"
    sizes = "1", "1048576", "1048575", "70000000", "0"
    make = f"for n in {' '.join(sizes)}; do head -c $n /dev/urandom > $n; done; md5sum *"
    first = queue(peer, "--", "sh", "-c", make)
    peer.folder = top / "reader"
    runs(peer.job(READER, "--after", first), peer("logs", first).out)
    assert not os.listdir(top / "made")


def test_edit_since_the_step_wins_and_doubtful_files_are_named(peer: Peer) -> None:
    both = "echo {0} > both.txt; echo made > {0}.txt; ln -s /nowhere {0}.link"
    jobs = [queue(peer, "--", "sh", "-c", both.format(name)) for name in "ab"]
    for job in jobs:
        assert peer("wait", job).status == 0
    (peer.folder / "a.txt").write_text("edited\n")

    after = [word for job in jobs for word in ("--after", job)]
    done = peer("submit", *after, "--", "cat", "a.txt", "b.txt", "both.txt")
    runs(done, "edited\nmade\nb\n")
    assert "your version of a.txt" in done.err
    assert "two earlier jobs wrote both.txt" in done.err
    assert "the job lacks a.link" in done.err


def test_what_a_step_has_removed_is_gone_for_the_later_ones(peer: Peer) -> None:
    for name in ("parts/1", "parts/2", "parts/3", "unseen/2"):
        (peer.folder / name).parent.mkdir(exist_ok=True)
        peer.script("old\n", name)
    split = (
        "rm -r parts/; mkdir parts; for name in parts/1 parts/2 A.vcf B.vcf; do echo new > $name"
    )
    first = queue(peer, "--", "sh", "-c", f"{split}; done; mkdir -p un''seen; cd un*; echo new > 1")
    second = queue(peer, "--after", first, "--", "rm", "B.vcf")
    runs(peer("submit", "--after", second, "--", "sh", "-c", "ls *.vcf"), "A.vcf\n")
    done = peer("submit", "--after", second, "--array", "1-3", "--", "cat", "parts/{}")
    assert (done.status, done.out) == (1, "new\nnew\n")
    done = peer("submit", "--after", second, "--", "sh", "-c", "cat unseen/*")
    assert "the job gets unseen/2 from your folder" in done.err


def test_dependencies_that_can_not_be_followed(peer: Peer, tmp_path: Path) -> None:
    def sbatch(dependency: str):
        return peer("submit", peer.script(f"#SBATCH -d {dependency}\necho ran\n", "job.sh"))

    done = sbatch("afterok:12345")
    runs(done, "ran\n")
    assert "ignored in the #SBATCH lines of job.sh: --dependency=afterok:12345" in done.err
    assert "no job 'nothing'" in peer("submit", "--after", "nothing", "--", "true").error
    assert "names no job" in peer("submit", "--dependency", "afterok:", "--", "true").error

    held = "--env", f"GATE={tmp_path / 'gate'}", "--", "sh", "-c", HELD
    sent, in_place = queue(peer, *held), queue(peer, "--in-place", *held)
    assert "can't follow the dependency afternotok" in sbatch(f"afternotok:{sent}").error
    assert "works in place" in peer("submit", "--after", in_place, "--", "true").error
    refused = peer("submit", "--in-place", "--after", sent, "--", "true")
    assert "its files won't be in this folder" in refused.error
    for job in (sent, in_place):
        assert peer("cancel", job).status == 0
