"""Tests what a retry's download does with files that came home from an earlier attempt."""

from __future__ import annotations

import pytest

from cli.history import History, Kind
from grid.ipc.terminal import FINAL_RECEIPT
from grid.packing.versions import Version
from grid.protocol.job import Origin
from tests.cli.test_comparison import Desk, shell


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path.resolve())


def copy_early(desk, job, name, data):
    desk.write({name: data})
    history = History(desk.record, job.id, [job])
    history.add(str(desk.folder / name), Kind.EARLY_COPY, Version.of([data]), number=1)
    desk.record.save()


@pytest.mark.parametrize(
    ("receipt", "expected"),
    [(FINAL_RECEIPT, {"a": b"later"}), (5, {"a": b"early", "aside/a": b"later"})],
    ids=["ended", "lost"],
)
def test_early_copy_is_shared_with_a_retry_unless_the_shell_was_lost(desk, receipt, expected):
    job = shell(desk)
    copy_early(desk, job, "a", b"early")
    desk.fetch(desk.retry(job), {"a": b"later"}, receipts={job.id: receipt})
    assert desk.files() == expected


@pytest.mark.parametrize("rows", [b"1\n", b"1\n2\n"])
@pytest.mark.parametrize("submit", [shell, Desk.submit])
def test_retry_does_not_add_its_rows_to_an_early_copy_of_them(desk, submit, rows):
    job = submit(desk)
    copy_early(desk, job, "log", b"1\n")
    desk.fetch(desk.retry(job), {"log": rows}, Origin.BEGUN_BY_APPENDING.value)
    assert desk.files() == {"log": rows}


def test_lines_that_were_copied_home_from_a_shell_are_no_conflict(desk):
    desk.write({"a": b"old\n"})
    job = shell(desk, "a")
    desk.write({"a": b"old\nnew\n"})
    desk.fetch(job, {"a": b"old\nnew\n"}, Origin.APPENDED_TO_SENT.value)
    assert desk.files() == {"a": b"old\nnew\n"}
