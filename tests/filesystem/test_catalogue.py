"""Tests the operations and listings of the catalogue, the table of the files in grid://."""

from __future__ import annotations

import errno
import os
import random

import pytest

from grid.filesystem.answers import PAGE_ROWS, Listings
from grid.filesystem.catalogue import Catalogue, decode
from grid.filesystem.events import Content, Event, Merge, Operation, Remove, Rename, Write
from grid.filesystem.messages import List
from grid.storage.blobs.blob import blob_id


def write(*paths: str, blob: bytes = b"1", overwrite: bool = True) -> Write:
    return Write(tuple((path, blob) for path in paths), (Content(blob, 1),), 0.0, overwrite)


def do(state: Catalogue, operation: Operation, history: bytes = b"a") -> int:
    return state.apply(Event(os.urandom(12), operation), (history, len(state.outcomes) + 1)).errno


def listed(state: Catalogue, depth: int) -> list[str]:
    return [
        row.path
        for row in Listings(random.Random(0)).page(state, List(depth=depth), stale=False).rows
    ]


def merge(other: Catalogue) -> Merge:
    return Merge(blob_id(other.encode()), 0, len(other.encode()), other.encode())


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (write("new", "d"), errno.EISDIR),
        (write("new", "f/x"), errno.ENOTDIR),
        (write("new", "new/x"), errno.EINVAL),
        (write("../x"), errno.EINVAL),
        (write("new", "f", overwrite=False), errno.EEXIST),
        (Remove(("f", "missing")), errno.ENOENT),
        (Remove(("f", "d")), errno.EISDIR),
        (Rename("d", "d/inner"), errno.EINVAL),
        (Rename("d", "d.old"), errno.ENOTEMPTY),
        (Rename("d", "f"), errno.ENOTDIR),
        (Rename("f", "d/x", overwrite=False), errno.EEXIST),
    ],
)
def test_what_is_refused_changes_no_name(operation: Operation, error: int) -> None:
    state = Catalogue()
    do(state, write("f", "d/x", "d.old/y", "d0"))
    assert do(state, operation) == error
    assert listed(state, -1) == ["d.old/y", "d/x", "d0", "f"]
    assert listed(state, 1) == ["d", "d.old", "d0", "f"]


def test_a_put_if_absent_that_is_sent_again_to_the_next_leader_still_wins() -> None:
    state, event = Catalogue(), Event(b"id", write("lock", overwrite=False))
    state.apply(event, (b"a", 1))
    assert decode(state.encode()).apply(event, (b"b", 2)).errno == 0


def test_a_folder_is_replaced_between_the_pages_of_its_listing() -> None:
    state, listings = Catalogue(), Listings(random.Random(0))
    old = [f"live/{number:04}" for number in range(PAGE_ROWS + 1)]
    do(state, write(*old, "next/only"))
    first = listings.page(state, List(path="live", depth=-1), stale=False)
    do(state, Rename("next", "live", replace=True))
    assert [
        row.path
        for row in first.rows + listings.page(state, List(cursor=first.cursor), stale=False).rows
    ] == old
    assert listed(state, -1) == ["live/only"]


def test_two_histories_that_merge_each_other_at_once_lose_nothing() -> None:
    a, b = Catalogue(), Catalogue()
    do(a, write("x", blob=b"1"))
    do(b, write("x", blob=b"2"), b"b")
    into_a, into_b = merge(b), merge(a)
    do(a, into_a)
    do(b, into_b, b"b")
    do(a, merge(b))
    assert (a.files["x"].blob, sorted(a.links)) == (b"1", [b"1", b"2"])


def test_files_of_a_catalogue_with_an_impossible_clock_keep_their_contents() -> None:
    ours, theirs = Catalogue(), Catalogue()
    # `theirs` gets log entries that claim to be from the history of `ours`, which lacks them.
    for name in "xyz":
        do(theirs, write(name, blob=name.encode()))
    assert do(ours, merge(theirs)) == 0
    assert "x" not in ours.files
    assert len(ours.files) == 3
    assert ours.contents == theirs.contents
