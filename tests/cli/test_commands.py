"""Tests the commands that query a running peer: their text output, JSON output and errors."""

from __future__ import annotations

import json
import shutil
from typing import Any

import pytest

from grid.ipc.control_client import Client, Stream
from tests.cli.conftest import FINISHED, Grid, error_line

pytestmark = pytest.mark.slow


JOB_KEYS = {"id", "name", "owner", "state"}
REPORTING = ["status", "jobs", "invite", "explain last", "show last", "doctor"]
NEED_PEER = [
    "status",
    "jobs",
    "invite",
    "leave",
    "show last",
    "logs last",
    "cancel last",
    "explain last",
]


def test_version(grid: Grid) -> None:
    assert grid("--version").stdout.startswith("grid 0.")


def test_help_in_a_pipe_names_every_command_after_those_of_the_first_week(grid: Grid) -> None:
    from cli.commands import COMMANDS, FIRST_WEEK

    text = grid("--help").stdout
    assert all(f"│ {name} " in text for name in COMMANDS)
    assert "--install-completion" in text
    assert "Exit status" in text
    screen = "\n".join(text.splitlines()[:24])
    assert {name for name in COMMANDS if f"│ {name} " in screen} == FIRST_WEEK.keys()
    alone = grid()
    assert (alone.stdout, alone.stderr, alone.returncode) == (text, "", 0)


@pytest.mark.parametrize("command", ["join", "submit", "result", "logs"])
def test_help_of_a_command(grid: Grid, command: str) -> None:
    done = grid(command, "--help")
    assert done.returncode == 0
    assert f"Usage: grid {command}" in done.stdout


def test_help_of_submit_has_the_common_options_first(grid: Grid) -> None:
    text = grid("submit", "--help").stdout
    places = [text.index(f"│ {each} ") for each in ("--detach", "--cpus", "--each", "--replicas")]
    assert places == sorted(places)
    assert "<=" not in text
    assert "list[" not in text


def test_status_json(peer: Grid) -> None:
    peer("submit", "-d", peer.script(FINISHED))
    found = peer.json("status", "--json")
    assert found["schema"] == 1
    assert set(found) >= {"grid", "self", "peers", "jobs"}
    assert set(found["peers"][0]) >= {
        "id",
        "name",
        "owner",
        "address",
        "state",
        "slots",
        "leads",
        "version",
    }
    assert found["peers"][0]["slots"] == {"total": 4, "busy": 1}
    assert len(found["peers"][0]["leads"][0]) == 64


def test_status_for_people_is_cleaned_of_escapes(peer: Grid) -> None:
    done = peer("status")
    assert done.returncode == 0
    assert "\x1b" not in done.stdout
    assert "evilname" in done.stdout
    assert "ours (this)  aaaaaaaa" in done.stdout


@pytest.mark.parametrize("words", NEED_PEER)
def test_no_peer_where_no_grid_was_joined(grid: Grid, words: str) -> None:
    done = grid(*words.split())
    assert done.returncode == 3
    line = error_line(done)
    assert "this machine isn't on a grid" in line
    assert "grid join -d - <<<INVITE" in line
    assert not grid.home.exists()


@pytest.mark.parametrize(
    ("command", "status"), [("status", 3), ("jobs", 3), ("wait", 125), ("result", 125)]
)
def test_no_peer_as_json(grid: Grid, command: str, status: int) -> None:
    done = grid(command, *(["ab"] if status == 125 else []), "--json")
    assert done.returncode == status
    assert done.stderr == ""
    found = json.loads(done.stdout)
    assert found["schema"] == 1
    assert found["error"]["code"] == "no-peer"
    assert set(found["error"]) == {"code", "message", "hint"}


def test_peer_stopped_since_it_joined(grid: Grid) -> None:
    assert grid("join", "-d", "--listen", "127.0.0.1:0").returncode == 0
    assert grid("leave").returncode == 0
    done = grid("status")
    assert done.returncode == 3
    assert error_line(done) == "error: this machine's peer isn't running. Start it: grid join -d"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("ps -a", "Try: grid jobs"),
        ("queue", "Try: grid jobs"),
        ("peers", "Try: grid status"),
        ("kill 12ab", "Try: grid cancel"),
        ("nosuch", "no such command 'nosuch'"),
        ("status --nosuch", "no such option: --nosuch"),
        ("cancel", "missing argument 'JOB...'"),
        ("submit", "missing argument"),
        ("submit --retries", "requires an argument"),
        ("submit --retries many job.py", "retries"),
        ("submit --retries -1 job.py", "retries"),
        ("submit --timeout soon job.py", "is not a duration"),
        ("submit --memory lots job.py", "is not a size"),
        ("submit --local 0 job.py", "local"),
        ("submit --local 2 -d job.py", "can't be detached"),
        ("submit --env NOT_SET_ANYWHERE job.py", "is not set here"),
        ("submit --env =x job.py", "is not a valid environment variable"),
        ("invite --role king", "role"),
        ("invite --uses 0", "uses"),
        ("invite --expires never", "is not a duration"),
        ("logs ab --task 5", "is not a valid task"),
        ("join --listen host:port", "is not an address"),
        ("join --slots 0", "slots"),
        ("join --memory 0", "is not a size"),
        ("join -", "there is no invite on stdin"),
        ("join not-an-invite", "not an invite"),
        ("join grid1abc", "cut short"),
        ("join --name \x1b[31m", "name must have"),
    ],
)
def test_wrong_use_is_one_line_and_status_2(grid: Grid, words: str, message: str) -> None:
    done = grid(*words.split(" "))
    assert done.returncode == 2, done.stderr
    assert message in error_line(done)
    assert not grid.home.exists()


def test_misspelt_command(grid: Grid) -> None:
    assert (
        error_line(grid("sumbit"))
        == "error: no such command 'sumbit'. Did you mean 'submit'? See: grid --help"
    )
    assert "Did you mean 'explain'?" in error_line(grid("explian"))


@pytest.mark.parametrize(
    "words",
    [("status", "--json", "--nosuch"), ("submit", "--json", "job.py"), ("cancel", "--json")],
)
def test_wrong_use_as_json(grid: Grid, words: tuple[str, ...]) -> None:
    done = grid(*words)
    assert done.returncode == 2
    assert json.loads(done.stdout)["error"]["code"] == "usage"


def test_debug_shows_the_traceback(grid: Grid) -> None:
    assert "Traceback" in grid("status", "--debug").stderr


def test_invite(peer: Grid) -> None:
    done = peer("invite")
    assert done.stdout.startswith("grid1")
    assert len(done.stdout.split()) == 1
    found = peer.json(
        "invite", "--uses", "3", "--expires", "2h", "--role", "worker", "--same-owner", "--json"
    )
    assert found["invite"].startswith("grid1")
    assert peer.calls()[-1] == (
        "invite",
        {"uses": 3, "expires_s": 7200.0, "role": "worker", "same_owner": True},
    )


def test_trust_revoke_leave(peer: Grid) -> None:
    done = peer("leave", "--forget")
    assert done.returncode == 0
    assert "handing over 2 blobs" in done.stderr
    assert peer.calls()[-1:] == [("leave", {"forget": True})]
    assert peer("status").returncode == 3


def test_jobs_show_explain(peer: Grid) -> None:
    assert "no jobs yet" in peer("jobs").stderr
    job = peer("submit", "-d", peer.script(["hang"])).stdout.strip()
    assert set(peer.json("jobs", "--json")["jobs"][0]) >= JOB_KEYS
    table = peer("jobs").stdout
    assert job[:8] in table
    assert "\x1b" not in table
    found = peer.json("show", job[:4], "--json")
    assert found["id"] == job
    assert {"epoch", "leader", "replicas", "recovered", "stages", "peers", "exit_code"} <= set(
        found
    )
    text = peer("show", "last").stdout
    assert "count" in text
    assert text.splitlines()[-2:] == ["MACHINE   TASKS FINISHED", "aaaaaaaa  5"]
    assert not any(word in text.lower() for word in ("epoch", "branch", "stage", "stolen"))
    assert "5 tasks need a machine that joined with --tag gpu" in peer("explain", "last").stdout
    assert peer.json("explain", "last", "--json")["reasons"][0]["code"] == "no-tag"


def shown(monkeypatch: pytest.MonkeyPatch, peer: Grid, **changes: Any) -> str:
    """Return the output of `grid show` for a job whose fields are overridden by `changes`."""
    peer("submit", "-d", peer.script(["hang"]))
    found = peer.json("show", "last", "--json") | changes
    call = Client.call

    def patched(self: Client, method: str, **params: Any) -> Any:
        return found if method == "show" else call(self, method, **params)

    monkeypatch.setattr(Client, "call", patched)
    return peer("show", "last").stdout


def test_show_of_a_job_without_a_leader(monkeypatch: pytest.MonkeyPatch, peer: Grid) -> None:
    assert "no machine now. To see why, type: grid explain" in shown(monkeypatch, peer, leader="")


def test_show_aligns_the_lines_of_an_error(monkeypatch: pytest.MonkeyPatch, peer: Grid) -> None:
    text = shown(monkeypatch, peer, state="failed", error="uv failed:\nno wheel")
    assert "\nerror      uv failed:\n           no wheel\n" in text
    assert peer("explain", "last").stdout.startswith("job.py failed: uv failed:\n  no wheel\n")


def test_show_of_a_job_that_ended_twice(monkeypatch: pytest.MonkeyPatch, peer: Grid) -> None:
    other = {"branch": "ab" * 20, "state": "failed", "leader": "bb" * 20}
    text = shown(
        monkeypatch, peer, state="finished", branch="cd" * 20, recovered=True, conflicts=[other]
    )
    outcomes = "2, since the job continued in two places. The other outcome: failed on bbbbbbbb"
    assert f"outcomes   {outcomes}" in text
    assert "branch     cdcdcdcd" in text
    assert "(epoch 3)" in text
    assert "continued although most machines with a copy of it were gone" in text


def test_jobs_tell_of_two_outcomes(monkeypatch: pytest.MonkeyPatch, peer: Grid) -> None:
    peer("submit", "-d", peer.script(["hang"]))
    (row,) = peer.json("jobs", "--json")["jobs"]
    row |= {"conflict": True, "state": "finished"}
    monkeypatch.setattr(Client, "check_release", lambda self: None)
    monkeypatch.setattr(
        Stream, "result", property(lambda self: [row], lambda self, value: None), raising=False
    )
    _, line = peer("jobs").stdout.splitlines()
    assert "finished, two outcomes" in line
    assert "ended twice: grid show 00eeeeee" in line


def test_leave_that_would_lose_jobs_is_forced(peer: Grid) -> None:
    assert peer("leave", "--forget", "--force").returncode == 0
    assert peer.calls()[-1] == ("leave", {"forget": True, "force": True})
    assert "goes on when the machine" in " ".join(peer("leave", "--help").stdout.split())


@pytest.mark.parametrize("words", [("logs", "last", "-f"), ("wait", "last"), ("result", "last")])
def test_note_of_the_peer_is_a_line_on_stderr(
    monkeypatch: pytest.MonkeyPatch, peer: Grid, words: tuple[str, ...]
) -> None:
    peer("submit", peer.script(["stdout", "abc\n"], FINISHED))
    plain = peer(*words)
    following = Stream.__next__
    told: list[bool] = []

    def noted(self: Stream) -> tuple[str, dict[str, Any], bytes]:
        if not told:
            told.append(True)
            return "note", {"text": "a note from the peer"}, b""
        return following(self)

    monkeypatch.setattr(Client, "check_release", lambda self: None)
    monkeypatch.setattr(Stream, "__next__", noted)
    done = peer(*words)
    assert (done.returncode, done.stdout) == (plain.returncode, plain.stdout)
    assert done.stderr.count("a note from the peer\n") == 1


def test_ids_unknown_ambiguous_and_hostile(peer: Grid) -> None:
    assert "you haven't submitted a job from this machine" in error_line(peer("show", "last"))
    for _ in range(2):
        peer("submit", "-d", peer.script(["hang"]))
    done = peer("show", "0")
    assert done.returncode == 1
    assert "00eeeeee or 01eeeeee" in error_line(done)
    assert peer("show", "ff").returncode == 1
    assert "no job '../../etc'" in error_line(peer("show", "../../etc"))
    assert peer("wait", "ff").returncode == 125
    assert peer("result", "ff").returncode == 125
    assert peer("cancel", "ff").returncode == 1
    assert peer("show", "00EE").returncode == 0
    assert peer.json("show", "last", "--json")["id"].startswith("01")


@pytest.mark.parametrize("command", ["logs", "result", "wait", "show", "explain"])
def test_machine_that_submitted_nothing_takes_the_latest_job_of_the_grid(
    peer: Grid, command: str
) -> None:
    for last in (["stdout", "first\n"], ["stdout", "second\n"]):
        peer("submit", peer.script(last, FINISHED))
    newest = peer(command, "01")
    (peer.home / "last").unlink()
    done = peer(command)
    shown, expected = (
        [line for line in each.stdout.splitlines() if not line.endswith(" ago")]
        for each in (done, newest)
    )
    assert (shown, done.returncode) == (expected, 0)
    assert "Using the grid's latest job: job.py (01eeeeee, finished)" in done.stderr
    assert "you haven't submitted a job from this machine" in error_line(peer("cancel", "last"))


def test_job_that_runs_is_taken_before_a_newer_one(peer: Grid) -> None:
    peer("submit", "-d", peer.script(["stdout", "runs\n"], ["hang"]))
    peer("submit", peer.script(["stdout", "over\n"], FINISHED))
    (peer.home / "last").unlink()
    assert peer("logs").stdout == "runs\n"


def test_cancel_wants_force_for_others(peer: Grid) -> None:
    peer("submit", "-d", "--name", "not ours", peer.script(["hang"]))
    done = peer("cancel", "last")
    assert done.returncode == 1
    assert "another owner's" in error_line(done)
    assert peer("cancel", "last", "--force").returncode == 0
    assert peer("wait", "last").returncode == 130


@pytest.mark.parametrize(
    ("outcome", "status"),
    [
        ({"state": "finished", "exit_code": 0}, 0),
        ({"state": "failed", "exit_code": 3}, 3),
        ({"state": "failed", "exit_code": None, "signal": 9}, 137),
        (
            {
                "state": "failed",
                "error": {"code": "timeout", "message": "over its time", "hint": ""},
            },
            124,
        ),
        (
            {
                "state": "failed",
                "error": {"code": "lost", "message": "all replicas are gone", "hint": "none"},
            },
            125,
        ),
        ({"state": "cancelled"}, 130),
    ],
    ids=lambda value: str(value) if isinstance(value, int) else "",
)
def test_submit_wait_and_result_end_as_the_driver_did(
    peer: Grid, outcome: dict[str, object], status: int
) -> None:
    assert peer("submit", peer.script(["stdout", "out\n"], ["final", outcome])).returncode == status
    assert peer("wait", "last").returncode == status
    found = peer("wait", "last", "--json")
    assert found.returncode == status
    assert json.loads(found.stdout)["state"] == outcome["state"]
    done = peer("result", "last")
    assert (done.returncode, done.stdout) == (status, "out\n")


def test_wait_gives_up(peer: Grid) -> None:
    peer("submit", "-d", peer.script(["hang"]))
    done = peer("wait", "last", "--timeout", "50ms")
    assert done.returncode == 124
    assert "still running after 50ms" in error_line(done)


def test_logs(peer: Grid) -> None:
    peer("submit", "-d", peer.script(["stdout", "a\nb\n"], ["hang"]))
    assert peer("logs", "last").stdout == "a\nb\n"
    assert peer("logs", "last", "--task", "2:17").stdout == "task 2:17\n"
    line = json.loads(peer("logs", "last", "--json").stdout)
    assert line == {"schema": 1, "stream": "stdout", "offset": 0, "text": "a\nb\n"}


def test_error_of_a_task_is_on_stderr(peer: Grid) -> None:
    peer("submit", peer.script(FINISHED))
    done = peer("logs", "--task", "0:2")
    assert (done.stdout, done.stderr, done.returncode) == ("", "ValueError: 2\n", 0)


def test_logs_of_a_job_that_failed_say_so(peer: Grid) -> None:
    peer("submit", peer.script(["stdout", "out\n"], ["final", {"state": "failed", "exit_code": 3}]))
    done = peer("logs")
    assert (done.stdout, done.returncode) == ("out\n", 0)
    assert "job.py failed with exit status 3" in done.stderr
    assert done.stderr == peer("logs", "-f").stderr
    hint = "  see its errors:  grid logs 00eeeeee\n"
    first, hinted, last = peer("result").stderr.splitlines(keepends=True)
    assert (first + last, hinted) == (done.stderr, hint)
    assert hint in peer("wait").stderr
    peer("submit", peer.script(["stdout", "out\n"], FINISHED))
    assert peer("logs").stderr == ""


def test_result_brings_all_files(peer: Grid) -> None:
    files = {"output/a/b.txt": "first file", "plot.png": "png"}
    peer("submit", peer.script(["stdout", "out\n"], ["files", files], FINISHED))
    shutil.rmtree(peer.folder / "output")
    done = peer("result", "last")
    assert done.stdout == "out\n"
    assert (
        "2 files: output/a/b.txt and plot.png (13 B). "
        "To download: grid result 00eeeeee -o job__31m.py-00eeeeee" in done.stderr
    )
    done = peer("result", "last", "-o", "got")
    assert done.returncode == 0
    assert {name: (peer.folder / "got" / name).read_text() for name in files} == files
    found = json.loads(peer("result", "last", "--json").stdout)
    assert found["stdout"] == "out\n"
    assert {"name": "plot.png", "size": 3} in found["files"]


def test_doctor(peer: Grid) -> None:
    found = json.loads(peer("doctor", "--json").stdout)
    names = {check["name"]: check["ok"] for check in found["checks"]}
    assert {"python", "home", "disk", "clock", "peer", "reach"} <= set(names)
    assert names["peer"] is True


def test_doctor_without_a_peer(grid: Grid) -> None:
    text = grid("doctor").stdout
    assert "ok    python" in text
    assert "note  peer" in text
    assert "on a grid. To start a grid: grid join -d" in text
    assert "ports" in text


def test_home_of_another_machine(grid: Grid) -> None:
    grid.home.mkdir()
    (grid.home / "machine.json").write_text(json.dumps({"machine": "0" * 32, "host": "elsewhere"}))
    for words in (["status"], ["join"], ["submit", grid.script(FINISHED)]):
        done = grid(*words)
        assert done.returncode == (125 if words[0] == "submit" else 1)
        assert "belongs to another machine (elsewhere)" in error_line(done)
