"""Tests the warnings of stale reads in jobs with very many files."""

import pytest

from grid.api.folders.effects import Read, Reading
from grid.api.folders.merging import lookups, siblings


def test_reads_beyond_the_limit_count_as_reads_of_any_file(monkeypatch):
    monkeypatch.setattr(lookups, "READS_MAX", 2)
    reads, sent = [Read(Reading.READ, name) for name in "abcd"], set()
    assert lookups.to_report(reads[:3], sent) == [Read(Reading.READ_ANY), *reads[1:3]]
    assert lookups.to_report(reads[2:], sent) == reads[3:]


@pytest.mark.slow
def test_a_stale_read_is_found_after_many_other_files(capsys):
    uses, call = siblings.Siblings(str), next(siblings.calls)
    for task in range(110_000):
        uses.read(f"in/{task}", (call, task))
        uses.changed(f"out/{task}", (call, task), is_new=True)
    assert capsys.readouterr().err == ""
    uses.read("out/0", (call, 110_000))
    assert "'out/0' while other tasks changed" in capsys.readouterr().err
    uses.changed("in/0", (call, 110_000), is_new=False)
    assert "'in/0' while other tasks changed" in capsys.readouterr().err


@pytest.mark.parametrize("many", ["reads", "writes"])
def test_an_incomplete_check_is_reported_only_if_it_may_matter(capsys, monkeypatch, many):
    monkeypatch.setattr(siblings, "BUCKETS", 1)
    uses, call = siblings.Siblings(str), next(siblings.calls)

    def write(name, key):
        uses.changed(name, key, is_new=True)

    first, second = (uses.read, write) if many == "reads" else (write, uses.read)
    for task in range(100):
        first(f"data/{task}", (call, task))
    second("data/0", (next(siblings.calls), 0))
    assert capsys.readouterr().err == ""
    second("data/1", (call, 100))
    second("data/2", (call, 101))
    assert capsys.readouterr().err.count("too many files for the grid to check") == 1
