"""Tests that a download compares contents three ways, and carries out a job's removals."""

from __future__ import annotations

import itertools
import os
import stat
import time
from pathlib import Path

import pytest

from cli import download, history
from cli.errors import Failure
from cli.history import History, Kind, Originals, Record
from grid.ipc.answers.jobs import Description, EarlierJob
from grid.packing.versions import Version, stamps
from grid.protocol.job import Origin
from grid.protocol.traits import Trait
from tests.cli.test_aside import offered, warnings

PLAIN = stat.S_IFREG | 0o666


class Desk:
    """A user's folder, from which jobs are submitted and into which they are downloaded."""

    def __init__(self, folder):
        self.folder = folder
        self.record = Record()
        self._ids = (f"{digit:x}" * 64 for digit in itertools.count(1))

    def write(self, files):
        for name, data in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_bytes(data)

    def submit(self, *sent, **facts):
        job = next(self._ids)
        versions = {
            str(self.folder / n): Version.of([(self.folder / n).read_bytes()]) for n in sent
        }
        others = {*map(str, self.folder.rglob("*"))} - versions.keys()
        originals = Originals(str(self.folder), versions, stamps(others), time.time())
        self.record.add_submission(job, originals)
        return Description(id=job, **{"state": "finished", "exit_code": 0} | facts)

    def retry(self, old):
        return Description(
            id=next(self._ids), state="finished", exit_code=0, needs=old.needs, reuses=old.id
        )

    def upload(self, job, name, number):
        known = History(self.record, job.id, [job])
        path = self.folder / name
        known.add(str(path), Kind.UPLOAD, Version.of([path.read_bytes()]), number=number)
        self.record.save()

    def fetch(self, job, files, marks=0, removed=(), receipts=None, into=""):
        known = History(self.record, job.id, [job])
        known.removed, known.receipts = removed, receipts or {}
        client, _, entries = offered(files, PLAIN | marks)
        download.fetch(client, job.id, entries, self.folder / into, history=known)

    def files(self):
        """Return all files. The names of those that were put aside begin with "aside/"."""
        paths = (path for path in self.folder.rglob("*") if path.is_file())
        names = {path: path.relative_to(self.folder).parts for path in paths}
        return {
            "/".join(
                "aside" if part.startswith("grid-") else part for part in parts
            ): p.read_bytes()
            for p, parts in names.items()
        }


@pytest.fixture
def desk(tmp_path):
    (tmp_path / "desk").mkdir()
    return Desk((tmp_path / "desk").resolve())


def shell(desk, *sent):
    return desk.submit(*sent, needs=[Trait.SHELLS])


def test_touched_file_is_no_conflict(desk, capfd):
    desk.write({"a": b"old"})
    job = desk.submit("a")
    desk.write({"a": b"old"})
    desk.fetch(job, {"a": b"new"})
    assert (desk.files(), warnings(capfd)) == ({"a": b"new"}, [])


def test_edit_that_keeps_size_and_time_is_kept(desk, capfd):
    desk.write({"a": b"old"})
    before = (desk.folder / "a").stat()
    job = desk.submit("a")
    desk.write({"a": b"own"})
    os.utime(desk.folder / "a", ns=(before.st_atime_ns, before.st_mtime_ns))
    for _ in range(2):
        desk.fetch(job, {"a": b"new"})
        assert desk.files() == {"a": b"new", "aside/previous/a": b"own"}
    (warning,) = warnings(capfd)
    assert "replaces a, which had changed here since the job was submitted" in warning


def test_folder_that_was_moved_into_the_place_of_an_output_is_kept(desk):
    desk.write({"notes/a": b"own"})
    job = desk.submit()
    (desk.folder / "notes").rename(desk.folder / "out")
    desk.fetch(job, {"out/a": b"new"})
    assert desk.files() == {"out/a": b"new", "aside/previous/out/a": b"own"}


def test_repeated_download_keeps_an_edit_and_restores_a_missing_file(desk):
    job = desk.submit()
    desk.fetch(job, {"a": b"1", "b": b"2"})
    desk.write({"a": b"own"})
    (desk.folder / "b").unlink()
    desk.fetch(job, {"a": b"1", "b": b"2"})
    assert desk.files() == {"a": b"own", "b": b"2"}


def test_rerun_replaces_its_output_in_any_folder(desk, capfd):
    for data in b"1", b"2":
        desk.fetch(desk.submit(), {"a": data}, into="../elsewhere")
    assert [path.read_bytes() for path in desk.folder.parent.glob("elsewhere/*")] == [b"2"]
    assert not warnings(capfd)


def test_output_of_a_job_that_ran_at_the_same_time_is_kept(desk):
    first, second = desk.submit(), desk.submit()
    desk.fetch(first, {"a": b"1"})
    desk.fetch(second, {"a": b"2"})
    assert desk.files() == {"a": b"2", "aside/previous/a": b"1"}
    desk.fetch(first, {"a": b"1"})
    assert desk.files()["a"] == b"1"


def test_input_that_was_rewritten_unchanged_leaves_another_jobs_rows(desk):
    desk.write({"r": b"0\n"})
    first, second = desk.submit("r"), desk.submit("r")
    desk.fetch(first, {"r": b"0\n1\n"}, Origin.APPENDED_TO_SENT.value)
    desk.fetch(second, {"r": b"0\n"})
    assert desk.files() == {"r": b"0\n1\n"}


def test_shell_never_displaces_an_edit(desk):
    desk.write({"a": b"old", "b": b"old"})
    job = shell(desk, "a", "b")
    desk.write({"a": b"old, own"})
    desk.fetch(
        desk.retry(job), {"a": b"old, shell", "b": b"old, shell"}, Origin.APPENDED_TO_SENT.value
    )
    assert desk.files() == {"a": b"old, own", "aside/a": b"old, shell", "b": b"old, shell"}


@pytest.mark.parametrize(
    ("received", "in_shell", "expected"),
    [
        (2, b"edit", {"a": b"edit"}),
        (1, b"edit", {"a": b"third", "aside/a": b"edit"}),
        (1, b"second", {"a": b"third"}),
    ],
)
def test_retry_shares_only_the_uploads_that_its_snapshot_has(desk, received, in_shell, expected):
    desk.write({"a": b"first"})
    job = shell(desk, "a")
    for number, data in enumerate([b"second", b"third"], 1):
        desk.write({"a": data})
        desk.upload(job, "a", number)
    desk.fetch(desk.retry(job), {"a": in_shell}, receipts={job.id: received})
    assert desk.files() == expected


@pytest.mark.parametrize("rows", [(b"1\n", b"2\n", b"3\n"), (b"same\n",) * 3])
@pytest.mark.parametrize("is_sent", [True, False])
def test_appended_rows_are_each_kept_once(desk, rows, is_sent):
    base = b"trial\n" if is_sent else b""
    if is_sent:
        desk.write({"r.csv": base})
    jobs = [desk.submit(*["r.csv"] * is_sent) for _ in rows]
    for job, row in [*zip(jobs, rows, strict=True)] * 2:
        desk.fetch(
            job,
            {"r.csv": base + row},
            Origin.APPENDED_TO_SENT.value if is_sent else Origin.BEGUN_BY_APPENDING.value,
        )
    assert desk.files() == {"r.csv": base + b"".join(rows)}


@pytest.mark.parametrize(
    ("name", "first_line", "count"),
    [("r.csv", b"x,y\n", 1), ("r.csv", b"0,0\n", 2), ("r.xyz", b"H\n", 2)],
)
def test_jobs_that_each_begin_a_table_leave_one_header(desk, name, first_line, count):
    for job, row in [(desk.submit(), b"1,1\n"), (desk.submit(), b"2,2\n")]:
        desk.fetch(job, {name: first_line + row}, Origin.BEGUN_BY_APPENDING.value)
    assert desk.files() == {name: first_line + b"1,1\n" + first_line * (count - 1) + b"2,2\n"}


def test_rows_that_were_added_by_rewriting_fail_the_second_download(desk):
    desk.write({"r": b"0\n"})
    first, second = desk.submit("r"), desk.submit("r")
    desk.fetch(first, {"r": b"0\n1\n"})
    with pytest.raises(Failure, match="can't be combined"):
        desk.fetch(second, {"r": b"0\n2\n"})
    assert desk.files() == {"r": b"0\n1\n", "aside/r": b"0\n2\n"}


@pytest.mark.parametrize("order", [1, -1])
def test_rows_that_a_later_step_has_inherited_are_not_doubled(desk, order):
    desk.write({"r": b"0\n"})
    first = desk.submit("r")
    second = desk.submit("r", after=[EarlierJob(first.id, "first", must_succeed=True, folder=".")])
    for job, data in [(first, b"0\n1\n"), (second, b"0\n1\n2\n")][::order]:
        desk.fetch(job, {"r": data}, Origin.APPENDED_TO_SENT.value)
    assert desk.files() == {"r": b"0\n1\n2\n"}


@pytest.mark.parametrize("rows", [(b"a\n", b"b\n", b"c\n"), (b"same\n",) * 3])
@pytest.mark.parametrize("is_sent", [True, False])
def test_rows_that_a_later_step_has_joined_arrive_once_in_any_order(tmp_path, rows, is_sent):
    base = b"0\n" * is_sent
    orders = (each for count in (2, 3, 4) for each in itertools.permutations("abcm", count))
    for number, order in enumerate(each for each in orders if "c" in each):
        desk = Desk(tmp_path.resolve() / str(number))
        desk.write({"r": base} if is_sent else {"other": b""})
        first, second, later = step_after_two(desk, *["r"] * is_sent)
        mark = Origin.APPENDED_TO_SENT.value if is_sent else Origin.BEGUN_BY_APPENDING.value
        downloads = {
            "a": (first, {"r": base + rows[0]}, mark),
            "b": (second, {"r": base + rows[1]}, mark),
            "c": (
                later,
                {"r": base + b"".join(rows)},
                Origin.APPENDED_TO_SENT.value,
            ),
        }
        for step in order:
            if step == "m":
                desk.write({"r": desk.files().get("r", b"") + b"mine\n"})
            else:
                desk.fetch(*downloads[step])
        expected = base + b"".join(rows) + b"mine\n" * ("m" in order)
        kept = b"".join(data for name, data in desk.files().items() if name != "other")
        assert sorted(kept.split()) == sorted(expected.split()), order
        assert not is_sent or desk.files().keys() == {"r"}, order


def step_after_two(desk, *sent):
    """Return two independent jobs, and one that waits for both."""
    first, second = desk.submit(*sent), desk.submit(*sent)
    after = [EarlierJob(job.id, "", must_succeed=True, folder=".") for job in (first, second)]
    return first, second, desk.submit(*sent, after=after)


def test_joined_records_stay_whole_although_they_share_lines(desk):
    desk.write({"r": b"0\n"})
    _, second, later = step_after_two(desk, "r")
    desk.fetch(second, {"r": b"0\n>b\nX\nZ\n"}, Origin.APPENDED_TO_SENT.value)
    desk.write({"r": b"0\n>b\nX\nZ\n>m\n"})
    desk.fetch(later, {"r": b"0\n>a\nX\nY\n>b\nX\nZ\n>c\n"}, Origin.APPENDED_TO_SENT.value)
    assert desk.files() == {"r": b"0\n>b\nX\nZ\n>m\n>a\nX\nY\n>c\n"}


def test_joined_rows_that_could_be_part_of_another_record_keep_both_versions(desk):
    desk.write({"r": b"0\n"})
    _, second, later = step_after_two(desk, "r")
    desk.fetch(second, {"r": b"0\nX\n"}, Origin.APPENDED_TO_SENT.value)
    joined = b"0\n>a\nX\nY\nX\n>c\n"
    desk.write({"r": b"0\nX\n>m\n"})
    desk.fetch(later, {"r": joined}, Origin.APPENDED_TO_SENT.value)
    assert desk.files() == {"r": joined, "aside/previous/r": b"0\nX\n>m\n"}


def test_joined_table_that_was_not_sent_keeps_one_header_and_the_users_equal_row(desk):
    first, second, later = step_after_two(desk)
    desk.fetch(second, {"r.csv": b"who\nb\n"}, Origin.BEGUN_BY_APPENDING.value)
    desk.fetch(first, {"r.csv": b"who\na\n"}, Origin.BEGUN_BY_APPENDING.value)
    desk.write({"r.csv": b"who\nb\na\nc\n"})
    desk.fetch(later, {"r.csv": b"who\na\nb\nc\n"}, Origin.APPENDED_TO_SENT.value)
    assert desk.files() == {"r.csv": b"who\nb\na\nc\nc\n"}


def test_removed_files_move_aside_once(desk, capfd):
    desk.write(
        {"old/deep/a": b"a", "edited": b"1", "empty": b"", "kept/unsent": b"u", "kept/b": b"b"}
    )
    job = desk.submit("old/deep/a", "edited", "empty", "kept/b")
    desk.write({"edited": b"2"})
    removed = ["old", "edited", "empty", "kept"]
    desk.fetch(job, {"new": b"a"}, removed=removed)
    previous = {"old/deep/a": b"a", "empty": b"", "kept/b": b"b"}
    staying = {"new": b"a", "edited": b"2", "kept/unsent": b"u"}
    assert desk.files() == staying | {f"aside/previous/{n}": data for n, data in previous.items()}
    assert not (desk.folder / "old").exists()
    assert "removed edited, but your version stays" in warnings(capfd)[0]
    desk.write({"kept/b": b"b"})
    desk.fetch(job, {"new": b"a"}, removed=removed)
    assert (desk.folder / "kept/b").exists()


def test_cleared_folder_loses_only_what_it_had_at_the_submission(desk):
    desk.write({"out/0": b"old", "out/1": b"old"})
    job = desk.submit()
    desk.write({"out/later": b"own"})
    desk.fetch(job, {"out/0": b"new"}, removed=["out/"])
    assert desk.files() == {"out/0": b"new", "out/later": b"own", "aside/previous/out/1": b"old"}


@pytest.mark.parametrize("case", ["failed", "elsewhere", "refused", "link", "above", "settings"])
def test_nothing_is_removed(desk, case):
    name = {"link": "link/a", "above": "../a", "settings": "uv.toml"}.get(case, "a")
    if case == "link":
        (desk.folder / "real").mkdir()
        (desk.folder / "link").symlink_to("real")
    desk.write({name: b"a", "copy/a": b"a", "folder/x": b""})
    job = desk.submit(name, exit_code=int(case == "failed"))
    if case == "refused":
        with pytest.raises(Failure, match="not written"):
            desk.fetch(job, {"folder": b"1"}, removed=[name])
    else:
        desk.fetch(job, {}, removed=[name, f"{name}/"], into="copy" if case == "elsewhere" else "")
    assert (desk.folder / name).exists()
    assert (desk.folder / "copy/a").exists()


def test_damaged_record_keeps_both_versions_and_starts_afresh(desk, tmp_path):
    (tmp_path / "machine.json").touch()
    desk.record = Record(tmp_path)
    desk.write({"a": b"old"})
    job = desk.submit("a")
    (tmp_path / history.FILE).write_bytes(b"garbage" * 1000)
    desk.record = Record(tmp_path)
    desk.fetch(job, {"a": b"new"})
    assert desk.files() == {"a": b"new", "aside/previous/a": b"old"}
    desk.record = Record(tmp_path)
    assert History(desk.record, desk.submit("a").id).is_unchanged(str(desk.folder / "a"))


def test_full_record_drops_its_oldest_jobs(desk, monkeypatch):
    jobs = [desk.submit() for _ in range(4)]
    monkeypatch.setattr(history, "BYTES_MAX", 1)
    jobs.append(desk.submit())
    are_known = [bool(desk.record.of_job(job.id, Kind.SUBMISSION)) for job in jobs]
    assert are_known == [False, False, True, True, True]


def test_partitions_that_the_disk_confuses_are_refused(desk, monkeypatch):
    def create_ignoring_case(folder, name):
        is_free = name.lower() not in map(str.lower, os.listdir(folder))
        if is_free:
            Path(folder, name).touch()
        return is_free

    monkeypatch.setattr("cli.local_names._create", create_ignoring_case)
    with pytest.raises(Failure, match="ignores its case"):
        desk.fetch(desk.submit(), {"t/g=A/0.parquet": b"1", "t/g=a/0.parquet": b"2"})
    assert not desk.files()
