"""Tests which jobs count as one sweep."""

from typing import Any

from grid.ipc.answers.jobs import JobRow
from grid.ipc.sweeps import rest_of_sweep


def row(id_: str, minute: float, **fields: Any) -> JobRow:
    usual = {"name": "fit", "owner": "me", "state": "finished", "arguments": id_, "leader": ""}
    return JobRow(id=id_, submitted_s=1e9 + 60 * minute, **usual | fields)


def rest(*rows: JobRow) -> list[str]:
    return rest_of_sweep(rows[-1], rows)


def test_only_a_pause_of_ten_minutes_ends_a_sweep() -> None:
    assert rest(row("a", 0), row("b", 10), row("c", 19), row("d", 28)) == ["b", "c"]


def test_other_names_owners_and_equal_arguments_are_no_sweep() -> None:
    others = row("a", 0, name="fat"), row("b", 0, owner="bob"), row("c", 0, arguments="d")
    assert rest(*others, row("d", 1)) == []


def test_late_retry_belongs_to_the_sweep_of_its_first_attempt() -> None:
    first = row("a", 0, state="failed"), row("b", 0, state="failed"), row("c", 0)
    retries = row("a2", 60, reuses="a", arguments="a"), row("b2", 600, reuses="b", arguments="b")
    assert rest(*first, *retries) == ["c", "a2"]
