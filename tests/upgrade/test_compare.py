"""The comparison with the last release finds what differs, and only that."""

from fnmatch import fnmatchcase

import pytest

from tests.program import ROOT
from tests.upgrade import compare


@pytest.fixture
def side(monkeypatch):
    """A function that returns a side whose rounds have the given costs and facts."""
    used_s = []
    monkeypatch.setattr(compare, "processor_s", lambda: sum(used_s))
    monkeypatch.setattr(compare, "QUIET_S", 0)

    def side(costs_s, **facts):
        def program(_installation):
            used_s.append(costs_s.pop(0))
            return {"duration": len(used_s), **facts}

        return compare.Side(None, program)

    return side


def test_changed_lost_and_new_results_are_listed_but_not_one_that_always_varies(side):
    old, new = side([9, 1], status=0, lost="a"), side([8, 1], status=1, extra="b")
    assert compare.compare("job", old, new) == [
        "job: extra: was None, is 'b'",
        "job: lost: was 'a', is None",
        "job: status: was 0, is 1",
    ]


def test_cost_is_listed_only_if_it_has_grown_by_half_in_every_round(side):
    assert compare.compare("job", side([9, 2, 2]), side([9, 4, 2.9])) == []
    (line,) = compare.compare("job", side([9, 2, 2, 2]), side([9, 4, 3, 5]))
    assert fnmatchcase(line, "job: cost 2.00 * 3.00")


def test_each_accepted_difference_stands_in_the_changelog():
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    assert [words for words in compare.ACCEPTED.values() if words not in changelog] == []
