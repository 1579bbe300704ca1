"""Jobs that wait for earlier jobs, and the files that they get from them."""

import os
import time
from pathlib import Path

import pytest

from tests.e2e.grids import Peer, runs, until
from tests.e2e.lab.labs import queue

pytestmark = pytest.mark.slow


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
    both = "echo {0} > both.log; echo same > same.txt; echo made > {0}.txt; ln -s /nowhere {0}.link"
    jobs = [queue(peer, "--", "sh", "-c", both.format(name)) for name in "ab"]
    for job in jobs:
        assert peer("wait", job).status == 0
    (peer.folder / "a.txt").write_text("edited\n")

    done = peer("submit", *after(*jobs), "--", "cat", "a.txt", "b.txt", "both.log")
    runs(done, "edited\nmade\nb\n")
    assert "your version of a.txt" in done.err
    assert "two earlier jobs wrote both.log" in done.err
    assert "the job lacks a.link" in done.err


def test_job_fails_if_two_steps_have_left_different_versions_of_a_file(peer: Peer) -> None:
    for name in "left", "right":
        queue(peer, "--name", name, "--", "sh", "-c", f"echo {name[0]} > rows.csv")
    done = peer("submit", "--after", "left", "--after", "right", "--", "cat", "rows.csv")
    assert (done.status, done.out) == (125, "")
    assert "different versions of rows.csv" in done.error
    assert "--after 'left*' --after 'right*'" in done.error
    mended = "--after", "left*", "--after", "right*"
    runs(peer("submit", *mended, "--", "sh", "-c", "cat */rows.csv"), "l\nr\n")


def test_name_is_refused_for_a_sweep_but_not_for_the_next_run_of_a_pipeline(peer: Peer) -> None:
    for word in "ab":
        queue(peer, "--name", "make", "--", "sh", "-c", f"echo {word} > made")
        runs(peer("submit", "--after", "make", "--", "cat", "made"), f"{word}\n")
    *_, newest = [queue(peer, "--name", "make", "--", "echo", word) for word in "cde"]
    done = peer("submit", "--after", "make", "--", "true")
    assert (done.status, "write 'make*'" in done.error, newest[:8] in done.error) == (2, True, True)


def after(*jobs: str) -> list[str]:
    return [word for job in jobs for word in ("--after", job)]


def appending(peer: Peer, row: str, *options: str) -> str:
    return queue(peer, *options, "--", "sh", "-c", f"echo {row} >> rows.csv")


def test_appended_rows_reach_a_later_job_once_whatever_was_downloaded(peer: Peer) -> None:
    table = peer.folder / "rows.csv"
    table.write_text("lr\n")
    first, second, third = (appending(peer, row) for row in ("1", "1", "11"))
    fourth = appending(peer, "4", *after(first))
    merge = "submit", *after(fourth, second, third), "--", "cat", "rows.csv"
    done = peer(*merge)
    runs(done, "lr\n1\n4\n1\n11\n")
    assert "warning" not in done.err
    for job in third, second:
        assert peer("result", job, "-o", ".").status == 0
        assert sorted(peer(*merge).out.split()) == ["1", "1", "11", "4", "lr"]
    table.unlink()
    runs(peer(*merge), "lr\n1\n4\n1\n11\n")
    table.write_text("other\n")
    # A tarball's times are whole seconds.
    ended_s = max(peer.show(job)["ended_s"] for job in (second, third, fourth))
    until(lambda: time.time() > ended_s + 1.1, "the edit is later than the jobs")
    table.touch()
    runs(peer(*merge), "other\n")
    # A row that the user has downloaded and then deleted stays away.
    table.write_text("lr\n1\n")
    runs(peer("submit", *after(second, third), "--", "cat", "rows.csv"), "lr\n1\n")


def test_jobs_that_begin_a_table_pass_on_one_header(peer: Peer) -> None:
    script = peer.script(
        "import sys\n"
        "with open('vsc.swor'[::-1], 'a') as table:\n"
        "    table.write(('' if table.tell() else 'lr\\n') + sys.argv[1] + '\\n')\n"
    )
    jobs = [queue(peer, script, row) for row in "12"]
    runs(peer("submit", *after(*jobs), "--", "cat", "rows.csv"), "lr\n1\n2\n")


def test_rows_are_not_joined_with_another_file(peer: Peer) -> None:
    jobs = []
    for header in "lr", "loss":
        (peer.folder / "rows.csv").write_text(f"{header}\n")
        # With one name, the second job would count as a rerun if the first had ended by then.
        jobs.append(appending(peer, "1", "--name", header))
    other = appending(peer, "2")
    whole = queue(peer, *after(other), "--", "sh", "-c", "echo 3 > rows.csv")
    for earlier in jobs, [jobs[1], whole]:
        done = peer("submit", *after(*earlier), "--", "cat", "rows.csv")
        assert (done.status, "different versions of rows.csv" in done.error) == (125, True)


@pytest.mark.parametrize("option", ["--env=RATE=", "--seed="])
def test_name_is_refused_until_a_differing_run_is_fetched(peer: Peer, option: str) -> None:
    name = option[2:5]
    jobs = []
    for value in "112":
        jobs.append(queue(peer, "--name", name, option + value, "--", "touch", "made"))
        assert peer("wait", jobs[-1]).status == 0
    done = peer("submit", "-d", "--after", name, "--", "true")
    assert (done.status, jobs[0][:8] in done.error, jobs[2][:8] in done.error) == (2, True, True)
    for job in jobs[:2]:
        assert peer("result", job, "-o", "out").status == 0
    assert (
        peer("wait", queue(peer, "--name", name, option + "2", "--", "touch", "made")).status == 0
    )
    runs(peer("submit", "--after", name, "--", "true"), "")


def test_chain_and_pipeline_may_pass_over_unfinished_jobs(peer: Peer, tmp_path: Path) -> None:
    held = "--env", f"GATE={tmp_path / 'gate'}", "--", "sh", "-c", HELD
    queue(peer, "--name", "link", *held)
    for _ in range(3):
        queue(peer, "--name", "link", "--after", "link", "--", "true")
    for _ in range(2):
        queue(peer, "--name", "night", "--after", "link", "--", "true")
        queue(peer, "--name", "report", "--after", "night", "--", "true")
    assert peer("submit", "-d", "--name", "merge", "--after", "night", "--", "true").status == 2
    (tmp_path / "gate").touch()
    assert peer("wait", "--all", "report").status == 0


def test_name_means_the_second_trial_of_a_step(peer: Peer) -> None:
    for word in "ab":
        runs(peer("submit", "--name", "trial", "--", "sh", "-c", f"echo {word} > tried"), "")
    runs(peer("submit", "--after", "trial", "--", "cat", "tried"), "b\n")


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

    assert "job.sh, line 1: -d afterok:12345 is refused" in sbatch("afterok:12345").error
    assert "no job 'nothing'" in sbatch("afterok:nothing").error
    assert "no job 'nothing'" in peer("submit", "--after", "nothing", "--", "true").error
    assert "names no job" in peer("submit", "--dependency", "afterok:", "--", "true").error

    held = "--env", f"GATE={tmp_path / 'gate'}", "--", "sh", "-c", HELD
    sent, in_place = queue(peer, *held), queue(peer, "--in-place", *held)
    assert "does not support the dependency afternotok" in sbatch(f"afternotok:{sent}").error
    assert "works in place" in peer("submit", "--after", in_place, "--", "true").error
    refused = peer("submit", "--in-place", "--after", sent, "--", "true")
    assert "its files won't be in this folder" in refused.error
    for job in (sent, in_place):
        assert peer("cancel", job).status == 0


@pytest.mark.parametrize("place", [[], ["--in-place"]], ids=["sent", "in-place"])
@pytest.mark.parametrize("is_stale", [False, True], ids=["missing", "stale"])
def test_lists_stdin_and_program_come_from_the_step(
    peer: Peer, place: list[str], is_stale: bool
) -> None:
    files = {
        "list": "a\nb\n",
        "table.csv": "n,m\n1,2\n3,4\n",
        "lines": "echo one\n# no\necho two\n",
        "tool": "#!/bin/sh\necho tool $1\n",
    }
    for name in files if is_stale else ():
        peer.script("#!/bin/sh\necho,old\n" if name == "tool" else "n,m\n0,0\n", name)
    make = "; ".join(f"printf '{text}' > {name}" for name, text in files.items())
    after = [*place, "--after", queue(peer, *place, "--", "sh", "-c", make)]
    peer.script("#SBATCH --output=/dev/null\necho $1 $SLURM_JOB_NAME\n", "job.sh")
    peer.script("import sys\nprint(sys.stdin.read().split())\n", "read.py")
    cases = {
        ("--each-line", "list", "--array", "1-2", "--", "echo", "{1}{2}"): "a1\na2\nb1\nb2\n",
        ("--each-row", "table.csv", "--", "echo", "{m}"): "2\n4\n",
        ("--commands", "lines"): "one\ntwo\n",
        ("--each-line", "list", "job.sh"): "a job.sh\nb job.sh\n",
        ("--stdin", "list", "--", "cat"): "a\nb\n",
        ("--stdin", "list", "read.py"): "['a', 'b']\n",
        ("--array", "7", "--", "./tool"): "tool 7\n",
    }
    jobs = {queue(peer, *after, *words): out for words, out in cases.items()}
    for job, out in jobs.items():
        runs(peer("result", job), out)


def test_item_that_names_an_unsent_file_fails_and_a_missing_list_is_named(peer: Peer) -> None:
    for name in ("old.dat", "new.dat"):
        peer.script("data\n", name)
    peer.script("old.dat\n", "list")
    plan = queue(peer, "--", "sh", "-c", "printf 'old.d%s\\nnew.d%s\\n' at at > list")
    done = peer("submit", "--after", plan, "--each-line", "list", "--", "echo")
    assert (done.status, done.out) == (1, "old.dat\n")
    assert "add --file new.dat" in done.err
    done = peer("submit", "--after", plan, "--each-line", "typo", "--", "echo")
    assert (done.status, "--each-line typo can't be read" in done.err) == (125, True)


@pytest.mark.parametrize("place", [[], ["--in-place"]], ids=["sent", "in-place"])
def test_pattern_is_matched_when_the_job_starts(peer: Peer, place: list[str]) -> None:
    for name in ("a.txt", "gone.txt", "kept.csv", "unsent"):
        peer.script(f"{name}\n", name)
    make = "rm gone.txt; echo b > b.txt; mkdir -p new/one; echo c > new/one/c"
    after = [*place, "--after", queue(peer, *place, "--", "sh", "-c", make)]
    cases = {
        ("--each", f"{peer.folder}/*.txt", "--", "cat"): "a.txt\nb\n",
        ("--each", "new/*", "--", "ls"): "c\n",
        ("--each", "*.csv", "--each", "new/*/*", "--", "cat"): "kept.csv\nc\n",
        ("--each", "new/*", "--each-value", "n=1,2", "--", "echo", "{1/}{n}"): "one1\none2\n",
    }
    jobs = {queue(peer, *after, *words): out for words, out in cases.items()}
    for job, out in jobs.items():
        runs(peer("result", job), out)
    done = peer("submit", *after, "--each", "typo*", "--", "echo")
    assert (done.status, "no file matches --each 'typo*'" in done.err) == (125, True)


def test_step_after_a_partial_namesake_is_told_what_it_lacks(peer: Peer) -> None:
    whole = queue(peer, "--name", "part", "--array", "1-3", "--", "touch", "{}.out")
    assert peer("wait", whole).status == 0
    part = queue(peer, "--name", "part", "--array", "2", "--", "touch", "{}.out")
    done = peer("submit", "--after", part, "--", "true")
    assert "this job lacks 1.out, 3.out" in done.err
    assert f"afterany:{whole[:8]}" in done.err
    assert peer("result", whole, "-o", ".").status == 0
    done = peer("submit", "--after", part, "--", "sh", "-c", "cat *.out")
    assert ("the job gets 1.out, 3.out from your folder" in done.err, "lacks" in done.err) == (
        True,
        False,
    )


def test_step_after_a_partial_repair_fails_until_it_names_both_runs(peer: Peer) -> None:
    work = "--", "sh", "-c", '[ $1 != "$BAD" ] && echo $1 > $1.out', "_"
    whole = queue(peer, "--name", "mend", "--array", "1-2", "--env", "BAD=2", *work)
    assert peer("wait", whole).status == 1
    part = queue(peer, "--name", "mend", "--array", "2", *work)
    merge = "--", "sh", "-c", "cat *.out"
    both = f"afterany:{whole[:8]},afterok:{part[:8]}"
    done = peer("submit", "--after", "mend", *merge)
    assert (done.status, both in done.error) == (125, True)
    runs(peer("submit", "--dependency", both, *merge), "1\n2\n")


def test_forgetting_a_step_fails_the_job_that_still_waits_for_another(
    peer: Peer, tmp_path: Path
) -> None:
    ended = queue(peer, "--", "touch", "made")
    held = queue(peer, "--env", f"GATE={tmp_path / 'gate'}", "--", "sh", "-c", HELD)
    merge = queue(peer, "--name", "merge", "--after", ended, "--after", held, "--", "true")
    until(lambda: len(peer.show(merge)["waits_for"]) == 1, "the first step has ended")
    assert f"merge ({merge[:8]}) needed job {ended[:8]}" in peer("forget", ended).err
    assert f"({ended[:8]}) has been removed" in peer("wait", merge).error
    done = peer("cancel", "no-such-job", held)
    assert (done.status, peer("wait", held).status) == (1, 130)


def test_jobs_stay_pending_until_a_slot_is_free(one: Peer, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    slots = one.status()["peers"][0]["slots"]["total"]
    held = "--env", f"GATE={gate}", "--array", f"1-{slots}", "--", "sh", "-c", HELD
    queue(one, *held)
    until(lambda: one.status()["peers"][0]["slots"]["busy"] == slots, "all slots are busy")
    jobs = [queue(one, "--", "echo", str(number)) for number in range(4)]
    assert [one.show(job)["state"] for job in jobs] == ["pending"] * 4
    assert "waits for a free slot" in one("explain", jobs[0]).out + one("explain", jobs[0]).err
    assert one("cancel", jobs.pop()).status == 0
    gate.touch()
    for number, job in enumerate(jobs):
        runs(one("result", job), f"{number}\n")
