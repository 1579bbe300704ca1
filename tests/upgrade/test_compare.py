"""The comparison with the last release finds what differs, and only that."""

from fnmatch import fnmatchcase
from itertools import count

from tests.program import ROOT
from tests.upgrade import compare


class Timed:
    """Stands in for an installation whose rounds have these costs."""

    def __init__(self, *costs_s):
        self.costs_s, self.used_s = iter(costs_s), 0.0

    def processor_s(self):
        return self.used_s


def side(costs_s, **facts):
    rounds = count()

    def program(installation):
        installation.used_s += next(installation.costs_s)
        return {"duration": next(rounds) + costs_s[0], **facts}

    return compare.Side(Timed(*costs_s), program)


def test_changed_lost_and_new_results_are_listed_but_not_one_that_always_varies():
    old, new = side([9, 1], status=0, lost="a"), side([8, 1], status=1, extra="b")
    assert compare.compare("job", old, new) == [
        "job: extra: was None, is 'b'",
        "job: lost: was 'a', is None",
        "job: status: was 0, is 1",
    ]


def test_cost_is_listed_only_if_it_has_grown_by_half_in_every_round():
    assert compare.compare("job", side([9, 2, 2]), side([9, 4, 2.9])) == []
    (line,) = compare.compare("job", side([9, 2, 2, 2]), side([9, 4, 3, 5]))
    assert fnmatchcase(line, "job: cost 2.00 * 3.00")


def test_each_accepted_difference_stands_in_the_changelog():
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    assert [words for words in compare.ACCEPTED.values() if words not in changelog] == []
