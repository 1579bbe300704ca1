"""Tests which jobs a command line selects."""

from types import SimpleNamespace
from typing import Any

import pytest

from cli import options
from cli.selection import AFTER, Selection, select
from grid.ipc.control_client import Client, ControlError
from grid.ipc.sweeps import folder_name


class Events(list[Any]):
    result = "me"


class ListedPeer(Client):
    """A client whose peer knows the jobs in `rows`."""

    def __init__(self) -> None:
        self.rows: dict[str, Any] = {}
        self.calls = 0

    def add(self, name: str, state: str = "finished", owner: str = "me", **more: Any) -> str:
        number = len(self.rows)
        job = f"{number:08x}" * 8
        row = {"id": job, "name": name, "state": state, "owner": owner, "submitted_s": number}
        self.rows[job] = row | more | {"leader": ""}
        return job

    def stream(self, method: str, /, **params: Any) -> Any:
        return Events([("jobs", {"jobs": [*self.rows.values()]}, b"")])

    def call(self, method: str, /, **params: Any) -> Any:
        self.calls += 1
        if method == "show":
            return self.rows[params["job"]]
        if method == "jobs":
            return [*self.rows.values()]
        for row in reversed(self.rows.values()):
            if params["prefix"] in (row["name"], row["id"]):
                return row
        raise ControlError("unknown-job", "there is no job of that name")

    def close(self) -> None: ...


@pytest.fixture
def peer(monkeypatch: pytest.MonkeyPatch) -> ListedPeer:
    peer = ListedPeer()
    monkeypatch.setattr(options, "open_client", lambda: (SimpleNamespace(), peer))
    return peer


def found(command: str, *words: str, every: bool = False, state: str = "") -> list[str]:
    with select(command, [*words], every, state.split()) as selection:
        return selection.jobs


@pytest.mark.parametrize("name", ["a[1]", "a*", "a?"])
def test_own_name_is_no_pattern_but_a_colleagues_is(peer: ListedPeer, name: str) -> None:
    matching = peer.add("a1")
    peer.add(name, owner="bob")
    assert found("forget", name) == [matching]
    literal = [peer.add(name), peer.add(name)]
    assert found("forget", name, every=True) == literal
    with select("result", [name], every=False, states=None) as selection:
        assert (selection.jobs, selection.is_many) == (literal[1:], False)


def test_all_of_a_name_is_never_a_colleagues_job(peer: ListedPeer) -> None:
    peer.add("fit", "running", "bob")
    assert found("cancel", "fit", every=True) == found("cancel", every=True) == []


def test_typing_error_is_refused_but_an_empty_state_is_not(peer: ListedPeer) -> None:
    job = peer.add("fit")
    assert found("forget", "fit", job, state="failed") == []
    assert found("forget", "fit", job, state="failed,finished") == [job]
    with pytest.raises(ControlError, match="no job"):
        found("forget", "fit", "fat*")
    with pytest.raises(ControlError, match="not a job's state"):
        found("forget", state="faild")


def test_only_an_unsuccessful_job_is_replaced_by_its_repetition(peer: ListedPeer) -> None:
    bad, good = peer.add("fit", "failed"), peer.add("fit")
    later = [peer.add("fit", reuses=job) for job in (bad, good)]
    assert found("wait", every=True) == [good, *later]
    assert found("jobs", state="failed") == found("wait", bad) == [bad]


def test_many_short_ids_are_looked_up_in_one_list(peer: ListedPeer) -> None:
    jobs = [peer.add("fit") for _ in range(2000)]
    assert found("wait", *(job[:8] for job in jobs)) == jobs
    assert peer.calls == 0


def test_label_has_the_arguments_on_one_line(peer: ListedPeer) -> None:
    job = peer.add("fit", arguments="--rate\n0.1\x1b[2J")
    with select("wait", None, every=True, states=None) as selection:
        assert selection.label(job) == "job 00000000 (fit --rate 0.1)"


@pytest.mark.parametrize(
    ("name", "start"),
    [("fit.py", "fit.py"), ("../x", "_._x"), ("-r *\n", "_r___"), ("𠀀" * 255, "𠀀" * 60)],
    ids=["plain", "path", "option", "long"],
)
def test_folder_has_a_safe_name(name: str, start: str) -> None:
    assert folder_name(name, "ab" * 32) == f"{start}-abababab"


def test_after_takes_a_colleagues_job_only_by_its_id(peer: ListedPeer) -> None:
    job = peer.add("fit", owner="bob", is_own=False)
    selection = Selection(AFTER, *options.open_client())
    assert selection.resolve(job) == job
    with pytest.raises(ControlError, match="you have no job 'fit'"):
        selection.resolve("fit")


def test_plain_name_warns_of_the_rest_of_its_sweep(
    peer: ListedPeer, capfd: pytest.CaptureFixture[str]
) -> None:
    jobs = [peer.add("fit", arguments=rate) for rate in "123"]
    assert found("wait", "fit", jobs[0]) == [jobs[2], jobs[0]]
    assert "not the 1 other job of its sweep" in capfd.readouterr().err
    found("wait", "fit", *jobs)
    found("wait", "fit", every=True)
    assert not capfd.readouterr().err


@pytest.mark.parametrize("command", ["wait", "result"])
@pytest.mark.parametrize(
    ("state", "ended_s", "warns"),
    [("running", None, True), ("failed", 5.0, True), ("finished", 0.5, False)],
)
def test_command_without_a_job_warns_of_a_sweep_but_not_of_earlier_trials(
    peer, monkeypatch, capfd, command, state, ended_s, warns
):
    peer.add("fit", state, arguments="1", ended_s=ended_s)
    last = peer.add("fit", arguments="2")
    monkeypatch.setattr(options, "open_client", lambda: (SimpleNamespace(last_job=last), peer))
    assert found(command) == [last]
    assert (f"grid {command} --all fit" in capfd.readouterr().err) == warns
    assert found(command, "last") == [last]
    assert not capfd.readouterr().err


def test_shells_are_no_sweep(peer: ListedPeer, capfd: pytest.CaptureFixture[str]) -> None:
    jobs = [peer.add("shell", arguments=program, needs=["shells"]) for program in ("bash", "top")]
    peer.add("other")
    assert found("wait", "shell", "other")[0] == jobs[1]
    assert not capfd.readouterr().err
