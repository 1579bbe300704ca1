"""Tests that tasks which meet in one file lose nothing, whatever the order of their results."""

import itertools

import pytest

from grid.api.errors import GridError
from grid.api.folders.changes import APPENDED, EDIT, WHOLE, Basis, FileChange
from grid.api.folders.merging import siblings
from grid.api.folders.merging.arrivals import Arrivals

pytestmark = pytest.mark.slow


ORDERS = list(itertools.permutations(range(3)))
FILE = 0o100644


@pytest.fixture
def arrivals(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Arrivals(str(tmp_path))


def headed(header, row, basis=Basis.HEADER, name="all.csv"):
    return FileChange(name, APPENDED, FILE, header + row, basis=basis, header_bytes=len(header))


def versions(folder):
    return sorted(path.read_bytes() for path in (folder / "grid-versions").iterdir())


@pytest.mark.parametrize("order", ORDERS)
def test_a_header_that_each_task_writes_is_kept_once(arrivals, tmp_path, capsys, order):
    for index in order:
        arrivals.make([headed(b"id,value\n", b"%d,ok\n" % index)], (0, index))
    assert (tmp_path / "all.csv").read_text() == "id,value\n0,ok\n1,ok\n2,ok\n"
    assert capsys.readouterr().err.count("'all.csv'") == 1


@pytest.mark.parametrize("order", ORDERS)
def test_no_row_is_lost_below_headers_that_differ(arrivals, tmp_path, capsys, order):
    for index in order:
        arrivals.make([headed(b"run %d\n" % index, b"row %d\n" % index)], (0, index))
    kept = b"".join([(tmp_path / "all.csv").read_bytes(), *versions(tmp_path)])
    assert all(b"row %d\n" % index in kept for index in order)
    assert "grid-versions/" in capsys.readouterr().err


@pytest.mark.parametrize("order", ORDERS)
def test_every_version_is_kept_if_tasks_may_have_appended(arrivals, tmp_path, capsys, order):
    for index in order:
        arrivals.make(
            [FileChange("log", WHOLE, FILE, b"%d" % index, basis=Basis.UNSURE)], (0, index)
        )
    assert ((tmp_path / "log").read_text(), versions(tmp_path)) == ("2", [b"0", b"1"])
    assert capsys.readouterr().err.count("'log'") == 1


def test_tasks_that_looked_for_a_file_keep_their_versions_unless_those_are_equal(
    arrivals, tmp_path
):
    for index in range(3):
        arrivals.make([FileChange("cache", WHOLE, FILE, b"same", basis=Basis.LOOKED)], (0, index))
        arrivals.make(
            [FileChange("table", WHOLE, FILE, b"%d" % index, basis=Basis.LOOKED)], (0, index)
        )
    assert versions(tmp_path) == [b"0", b"1"]


def test_a_file_that_only_one_task_may_have_appended_to_needs_no_word(arrivals, tmp_path, capsys):
    for index in range(3):
        arrivals.make(
            [FileChange(f"log{index}", WHOLE, FILE, b"row", basis=Basis.UNSURE)], (0, index)
        )
    assert (len(list(tmp_path.iterdir())), capsys.readouterr().err) == (3, "")


@pytest.mark.parametrize("line", [b"a,b\n", b"a b\n", b"a\n"])
def test_a_repeated_header_among_appended_rows_is_kept_and_told(arrivals, tmp_path, capsys, line):
    for index in range(2):
        arrivals.make([FileChange("all.csv", APPENDED, FILE, line + b"%d\n" % index)], (0, index))
    assert (tmp_path / "all.csv").read_bytes() == line + b"0\n" + line + b"1\n"
    assert "if that is a header" in capsys.readouterr().err


@pytest.mark.parametrize("order", ORDERS)
def test_a_line_that_is_taken_for_a_header_is_also_kept_with_every_task(
    arrivals, tmp_path, capsys, order
):
    for index in order:
        arrivals.make([headed(b"x y\n", b"%d 1\n" % index, Basis.ASSUMED_FIRST_LINE)], (0, index))
    assert (tmp_path / "all.csv").read_text() == "x y\n0 1\n1 1\n2 1\n"
    assert versions(tmp_path) == [b"".join(b"x y\n%d 1\n" % index for index in order)]
    assert capsys.readouterr().err.count("'all.csv'") == 1


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("all.xyz", b"2\n"),
        ("all.txt", b"id,value\n"),
        ("all", b"BEGIN\n"),
        ("all.csv", b"start,0.5\r\n"),
        ("all.csv", b'"2024-01-31";ok\n'),
        ("all.tsv", b"a\t-1e-3\tb\n"),
    ],
)
def test_records_of_programs_keep_their_equal_first_lines(arrivals, tmp_path, name, line, order):
    for index in order:
        arrivals.make([headed(line, b"%d\n" % index, Basis.ASSUMED_FIRST_LINE, name)], (0, index))
    assert (tmp_path / name).read_bytes() == b"".join(line + b"%d\n" % n for n in range(3))


@pytest.mark.parametrize("order", ORDERS)
def test_numbers_that_follow_a_look_for_the_file_are_a_header_with_a_copy(
    arrivals, tmp_path, order
):
    for index in order:
        arrivals.make([headed(b"id,2020\n", b"%d,1\n" % index, Basis.FIRST_LINE)], (0, index))
    assert (tmp_path / "all.csv").read_text() == "id,2020\n0,1\n1,1\n2,1\n"
    assert versions(tmp_path) == [b"".join(b"id,2020\n%d,1\n" % index for index in order)]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("basis", [Basis.FIRST_LINE, Basis.ASSUMED_FIRST_LINE])
def test_first_lines_that_differ_are_rows(arrivals, tmp_path, capsys, basis, order):
    for index in order:
        arrivals.make([headed(b"%d\n" % index, b"end\n", basis)], (0, index))
    assert (tmp_path / "all.csv").read_text() == "0\nend\n1\nend\n2\nend\n"
    assert capsys.readouterr().err.count("found 'all.csv' missing") == 1


def test_a_log_that_had_content_has_no_header_to_warn_of(arrivals, tmp_path, capsys):
    (tmp_path / "log").write_text("start\nyesterday\n")
    for index in range(2):
        arrivals.make([FileChange("log", APPENDED, FILE, b"start\n%d\n" % index)], (0, index))
    assert capsys.readouterr().err == ""


def test_a_change_to_a_shared_file_is_an_error_that_names_it(arrivals):
    with pytest.raises(GridError, match="large file 'big' in place"):
        arrivals.make([FileChange("big", EDIT, FILE, b"red", basis=Basis.DAMAGED)], (0, 0))


@pytest.mark.parametrize("reader_first", [True, False])
def test_a_reader_of_a_file_that_a_sibling_changes_is_told_of(arrivals, capsys, reader_first):
    call = next(siblings.calls)
    steps = [
        lambda: arrivals.siblings.read("journal", (call, 1)),
        lambda: arrivals.make([FileChange("journal", APPENDED, FILE, b"row")], (call, 0)),
    ]
    for step in steps if reader_first else reversed(steps):
        step()
    assert "'journal' while other tasks changed" in capsys.readouterr().err


def test_readers_that_saw_what_a_loop_would_get_no_warning(arrivals, capsys):
    earlier, call = next(siblings.calls), next(siblings.calls)
    arrivals.siblings.read("state", (earlier, 0))
    arrivals.siblings.read("state", (call, 0))
    arrivals.siblings.listed("out/*.csv", (call, 1))
    arrivals.make(
        [FileChange(name, WHOLE, FILE, b"1") for name in ("state", "out/a.txt")], (call, 0)
    )
    arrivals.siblings.read("state", (next(siblings.calls), 0))
    assert capsys.readouterr().err == ""
    arrivals.make([FileChange("out/a.csv", WHOLE, FILE, b"1")], (call, 0))
    assert "listed 'out' while other tasks wrote 'out/a.csv'" in capsys.readouterr().err


@pytest.mark.parametrize(("folder", "warnings"), [("cache/joblib/job/f", 0), ("generated", 2)])
def test_only_joblibs_copy_of_a_function_gets_no_warning(arrivals, capsys, folder, warnings):
    name = f"{folder}/func_code.py"
    for index in range(2):
        arrivals.siblings.read(name, (0, index))
        arrivals.make([FileChange(name, WHOLE, FILE, b"def f(): pass")], (0, index))
    assert capsys.readouterr().err.count(name) == warnings
