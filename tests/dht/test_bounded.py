"""The table of limited size."""

import copy
import pickle

import pytest

from dht.core.bounded import BoundedTable


def table_of(keys, size_max=3, on_evict=None):
    table = BoundedTable(size_max, on_evict)
    table.update((key, key.upper()) for key in keys)
    return table


def test_oldest_entries_are_evicted_and_reported():
    evicted = []
    table = table_of("abcd", on_evict=lambda *entry: evicted.append(entry))
    assert table.setdefault("e", "E") == "E"
    del table["d"]
    assert table == {"c": "C", "e": "E"}
    assert evicted == [("a", "A"), ("b", "B")]


def test_reading_and_assigning_leave_the_age_alone():
    table = table_of("abc")
    table["a"] = table["a"] + table.get("a")
    assert list(table.items()) == [("a", "AA"), ("b", "B"), ("c", "C")]
    table["d"] = "D"
    assert list(table) == ["b", "c", "d"]


def test_renewed_entry_is_evicted_last():
    evicted = []
    table = table_of("abc", on_evict=lambda key, _: evicted.append(key))
    assert table.renew("a", "new") == "new"
    assert evicted == []
    table.renew("d", "D")
    assert list(table.items()) == [("c", "C"), ("a", "new"), ("d", "D")]
    assert evicted == ["b"]


@pytest.mark.parametrize(
    "duplicate", [BoundedTable.copy, copy.deepcopy, lambda table: pickle.loads(pickle.dumps(table))]
)
def test_copy_keeps_the_order_and_the_limit(duplicate):
    table = table_of("cab")
    twin = duplicate(table)
    twin["d"] = "D"
    assert (list(table), list(twin)) == (["c", "a", "b"], ["a", "b", "d"])
