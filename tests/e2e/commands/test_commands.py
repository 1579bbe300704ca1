"""Runs programs and shell scripts with `grid submit` on one real peer."""

from __future__ import annotations

import copy
import gzip
import os
import shlex
import shutil
from pathlib import Path

import pytest

from tests.e2e.grids import Peer, runs, until


@pytest.fixture
def peer(one: Peer, tmp_path: Path) -> Peer:
    """The shared peer, with an empty folder in which its commands run."""
    own = copy.copy(one)
    own.folder = tmp_path / "work"
    own.folder.mkdir()
    return own


@pytest.mark.slow
@pytest.mark.smoke
def test_shell_script_gets_its_arguments_stdin_and_files(peer: Peer) -> None:
    (peer.folder / "out").mkdir()
    (peer.folder / "in put").write_text("input\n")
    lines = 'cat - "$1" > out/copy', 'echo "$2"', "echo a >&2", "echo b > /dev/stderr", "exit 3"
    peer.script("\r\n".join(lines) + "\r\n", "job.sh")
    done = peer("submit", "job.sh", "in put", "--json", stdin="piped\n")
    assert (done.status, done.out) == (3, "--json\n"), done.err
    assert "\na\nb\njob.sh failed with exit status 3" in done.said
    assert (peer.folder / "out/copy").read_text() == "piped\ninput\n"


@pytest.mark.slow
def test_command_with_items_gets_the_pipe_that_it_reads_or_does_not_succeed(peer: Peer) -> None:
    peer.script('while read line; do echo "$1 $line"; done', "job.sh")
    peer.script("print(input())", "job.py")
    for name in "job.sh", "job.py":
        done = peer("submit", "--each-value", "x", name, stdin="1\n2\n")
        assert done.status != 0
        assert "add --stdin -" in done.err.lower()
    done = peer("submit", "--stdin", "-", "--each-value", "x", "job.sh", stdin="1\n2\n")
    assert (done.status, done.out) == (0, "x 1\nx 2\n"), done.err


@pytest.mark.slow
def test_compiled_program_is_sent_and_its_binary_output_is_exact(peer: Peer) -> None:
    shutil.copyfile(shutil.which("cat"), peer.folder / "cat")
    data = os.urandom(3 << 20)
    (peer.folder / "data").write_bytes(data)
    done = peer("submit", "./cat", "data")
    assert (done.status, done.out.encode(errors="surrogateescape") == data) == (0, True), done.err


@pytest.mark.slow
def test_program_for_another_processor_is_not_started(peer: Peer) -> None:
    number, name = (183, "aarch64") if os.uname().machine == "x86_64" else (62, "x86_64")
    (peer.folder / "sim").write_bytes(b"\x7fELF\2\1\1".ljust(18, b"\0") + bytes([number, 0]))
    done = peer("submit", "./sim")
    assert done.status == 125
    assert f"the program is compiled for Linux {name}" in " ".join(done.err.split())


@pytest.mark.smoke
def test_failures_do_not_stop_the_other_items(peer: Peer) -> None:
    script = 'echo "out $1"; echo "err $1" >&2; case $1 in b*) exit 3;; c) kill 0;; esac'
    done = peer(
        "submit", "--each-line", "-", "--", "sh", "-c", script, "_", stdin="a\nb\tb\nc\nd\n"
    )
    assert (done.status, done.out) == (1, "out a\nout b\tb\nout c\nout d\n"), done.err
    assert (
        "err a\nerr b\tb\nerr c\nerr d\ngrid: 2 of 4 commands failed:\n"
        "  $'b\\tb': exit status 3\n  c: killed by signal 15 (Terminated)\n"
    ) in done.said
    assert peer.show("last")["name"].startswith("""sh -c 'echo "out $1";""")


@pytest.mark.slow
def test_a_word_of_an_error_is_not_taken_for_a_file_in_a_folder_above(peer: Peer) -> None:
    (peer.folder.parent / "fatal").write_text("")
    plain = peer("submit", "--array", "1-1", "--", "sh", "-c", "echo fatal: /fatal/x >&2; exit 1")
    assert (plain.status, "--file" in plain.err) == (1, False), plain.err
    script = "echo ../fa''tal: No such file >&2; exit 1"
    assert "--file ../fatal" in peer("submit", "--array", "1-1", "--", "sh", "-c", script).err


@pytest.mark.slow
def test_failed_command_counts_as_failed_and_its_large_file_arrives(peer: Peer) -> None:
    # The file is larger than a task that raises an error could send.
    script = "head -c 1000000 /dev/urandom > part{}; exit 3"
    assert peer("submit", "--array", "1-2", "sh", "-c", script).status == 1
    assert [(peer.folder / f"part{n}").stat().st_size for n in (1, 2)] == [1_000_000] * 2
    job = peer.show("last")
    (stage,) = job["stages"]
    assert (job["state"], stage["done"], stage["failed"]) == ("failed", 0, 2)
    assert "2 of 2 commands failed" in peer("logs").err


@pytest.mark.slow
def test_first_failure_stops_a_file_of_commands_which_reuse_then_finishes(
    peer: Peer, tmp_path: Path
) -> None:
    lines = [f"echo {n} | tee {n}.out -a {tmp_path}/ran" for n in (1, 2, 3)]
    lines[1] += f"; test -e {tmp_path}/mended"
    peer.script("\n".join(lines), "lines.txt")
    failed = peer("submit", "-j", "1", "--fail-fast", "--commands", "lines.txt")
    assert (failed.status, failed.out) == (1, "1\n2\n"), failed.err
    assert "--fail-fast has stopped or skipped 1 command\n" in failed.err
    assert sorted(os.listdir(peer.folder)) == ["1.out", "2.out", "lines.txt"]
    (tmp_path / "mended").touch()
    runs(peer(*shlex.split(failed.err.rpartition(": grid ")[2])), "1\n2\n3\n")
    assert (tmp_path / "ran").read_text() == "1\n2\n2\n3\n"


@pytest.mark.slow
def test_output_folder_exists_only_if_it_exists_at_home(peer: Peer) -> None:
    (peer.folder / "in").mkdir()
    (peer.folder / "in/a.txt").write_text("b\na\n")
    script = 'sort "$1" | gzip > "$2"'
    words = "submit", "--each", "in/*.txt", "--", "sh", "-c", script, "_", "{}", "out/{/}.gz"
    assert peer(*words).status == 1
    (peer.folder / "out").mkdir()
    runs(peer(*words), "")
    assert gzip.decompress((peer.folder / "out/a.txt.gz").read_bytes()) == b"a\nb\n"


@pytest.mark.slow
def test_command_runs_on_a_machine_with_fewer_slots_than_it_asks_for(peer: Peer) -> None:
    runs(peer("submit", "--cpus", "8", "--", "echo", "ran"), "ran\n")


@pytest.mark.slow
def test_each_attempt_sees_its_inputs_as_submitted(peer: Peer, tmp_path: Path) -> None:
    for name in ("a.txt", "b.txt", "log"):
        (peer.folder / name).write_text("old\n")
    script = f'cat "$1"; echo new >> "$1"; echo "$1" >> "$2"; ! mkdir "{tmp_path}/$1"'
    done = peer("submit", "--retries", "1", "--each", "*.txt", "sh", "-c", script, "_", "{}", "log")
    runs(done, "old\n" * 2)
    assert (peer.folder / "b.txt").read_text() == "old\nnew\n"
    assert (peer.folder / "log").read_text() == "old\na.txt\nb.txt\n"


@pytest.mark.slow
def test_lost_change_to_a_shared_file_fails_only_its_item(peer: Peer) -> None:
    (peer.folder / "shared").write_text("x\n")
    script = 'cat "$2"; sed -i "s/x/$1/" "$2"; touch "$1.out"'
    done = peer("submit", "--array", "1-2", "sh", "-c", script, "_", "{}", "shared")
    assert (done.status, done.out) == (1, "x\nx\n"), done.err
    assert "  2: its change to shared is lost" in done.err
    assert sorted(os.listdir(peer.folder)) == ["1.out", "2.out", "shared"]


@pytest.mark.slow
def test_removed_input_is_not_uploaded_and_keeps_its_mode(peer: Peer) -> None:
    data = peer.folder.parent / "data"
    (data / "sample").mkdir(parents=True)
    (data / "sample/private").write_text("text")
    (data / "sample/private").chmod(0o600)
    done = peer("submit", "--each", "../data/*", "gzip", "-r")
    runs(done, "")
    assert "the job has removed ../data/sample/private, but your version stays" in done.err
    assert (data / "sample/private").read_text() == "text"
    assert gzip.decompress((data / "sample/private.gz").read_bytes()) == b"text"
    assert (data / "sample/private.gz").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_python_script_runs_for_each_item_with_its_modules(peer: Peer) -> None:
    peer.script("def double(text): return 2 * int(text)", "helper.py")
    peer.script("import sys, helper; print(helper.double(sys.argv[1]))")
    runs(peer("submit", "--array", "1-5:2", "job.py"), "2\n6\n10\n")


@pytest.mark.slow
def test_output_is_shown_while_the_command_runs_and_only_once(peer: Peer, tmp_path: Path) -> None:
    script = f"echo begun >&2; until [ -e {tmp_path}/go ]; do sleep 0.01; done; echo ended >&2"
    command = peer.begin("submit", "--name", "waiting", "--", "sh", "-c", script)
    command.lines_until("stderr", "begun")
    (tmp_path / "go").touch()
    assert command.finish().said.startswith("ended\nwaiting finished")
    assert peer("logs", "waiting").err.startswith("begun\nended\n")


@pytest.mark.slow
def test_time_limit_ends_the_command(peer: Peer) -> None:
    done = peer("submit", "--task-timeout", "0.1s", "--", "sleep", "1000")
    assert done.status == 124
    assert "grid: stopped at its time limit of 0.1 s" in done.err


@pytest.mark.slow
def test_no_process_outlives_its_command(peer: Peer, tmp_path: Path) -> None:
    # Each command leaves a process that holds the lock for which the next command waits.
    script = f"exec 3>{tmp_path}/lock; flock 3; setsid sleep 1000 >/dev/null 2>&1 &"
    runs(peer("submit", "--array", "1-2", "sh", "-c", script), "")


@pytest.mark.slow
def test_processes_of_a_killed_task_end_while_the_job_runs_on(peer: Peer, tmp_path: Path) -> None:
    # timeout(1) leaves the worker's process group. The first attempt kills its own worker, and the
    # second gets the lock only when the first one's `sleep` has ended.
    script = f"""cd {tmp_path}; exec 3>lock; flock 3; mkdir first || exit 0
        timeout 1000 sh -c 'touch begun; sleep 1000' &
        until [ -e begun ]; do sleep 0.01; done; kill -KILL $PPID"""
    runs(peer("submit", "--", "sh", "-c", script), "")


@pytest.mark.slow
def test_cancelled_job_ends_its_commands(peer: Peer) -> None:
    job = peer("submit", "-d", "--", "sh", "-c", "setsid sleep 2000 & wait").out.strip()

    def sleeping() -> list:
        return [pid for pid in peer.processes() if pid.arguments == ["sleep", "2000"]]

    (pid,) = until(sleeping, "the command runs")
    assert peer("cancel", job).status == 0
    until(lambda: not pid.lives, "the command's child ends")


@pytest.mark.slow
def test_program_that_no_machine_has_fails_the_job(peer: Peer) -> None:
    done = peer("submit", "--", "no-such-program")
    assert done.status == 125
    assert "the program no-such-program is not installed" in done.error
    assert "add -r environment.yml" in done.error


@pytest.mark.slow
def test_wrong_options_are_refused_in_one_line_before_anything_is_sent(peer: Peer) -> None:
    (peer.folder / "a b").touch()
    before = len(peer("jobs", "--json").out.split('"submitted_s"'))
    for words, text in (
        (["--each", "*.txt", "gzip"], "no file matches --each '*.txt'"),
        (["--array", "9-1", "echo"], "--array '9-1' is not a list"),
        (["--each-line", "list", "echo"], "--each-line list can't be read"),
        (["--each-line", "-", "echo"], "--each-line - has no lines"),
        (["--each", "*", "--array", "1", "echo", "{3}"], "there is no column {3}"),
        (["--each", "*", "sh", "-c", "cat {}"], "the shell would interpret 'a b'"),
        (["--", "jbo.sh"], "no such script: jbo.sh"),
    ):
        done = peer("submit", *words)
        assert (done.status, done.err.count("\n"), text in done.err) == (2, 1, True), done.err
    assert len(peer("jobs", "--json").out.split('"submitted_s"')) == before


@pytest.mark.slow
def test_death_of_a_worker_uses_up_no_retry(peer: Peer, tmp_path: Path) -> None:
    script = 'mkdir "$1/died" && kill -9 $PPID && exit; mkdir "$1/failed" && exit 3; echo ran'
    runs(peer("submit", "--retries", "1", "--", "sh", "-c", script, "_", str(tmp_path)), "ran\n")


@pytest.mark.slow
def test_command_that_misses_an_earlier_ones_file_fails_under_jobs_1(peer: Peer) -> None:
    (peer.folder / "out").mkdir()
    for name in ("own", "shared", "scratch", "later"):
        peer.script("old\n", name)
    peer.script("cat shared\n", "read.sh")
    right = [
        "cat later; echo 1 >> log; echo 1 > scratch",
        "for name in own shared new part-1 out/a later; do echo new > $name; done",
        "echo 2 >> log; echo 2 > scratch; echo *.sh",
    ]
    stale = ["cat own", "sh read.sh", "cat new | wc", "cat part-* | wc", "ls out"]
    peer.script("\n".join([*right, *stale]), "lines")
    done = peer("submit", "-j", "1", "--file", "shared", "--commands", "lines")
    assert (done.status, "5 of 8 commands failed" in done.err) == (1, True), done.err
    for line, name in zip(stale, ["own", "shared", "new", "part-1", "out/a"], strict=True):
        assert f"'{line}': it did not see an earlier command's change to {name}," in done.err
