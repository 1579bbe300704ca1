"""Tests that a task's effects keep the wire form that earlier releases read and write."""

import hashlib
import json

import pytest

from grid.api.folders.changes import APPENDED, DEFERRED, EDIT, WHOLE, Basis, Change, FileChange
from grid.api.folders.effects import Notice, Read, Reading, TaskEffects, from_wire, to_wire
from grid.api.folders.private import Leftover, Version

BLOB = "ab" * 32, 5000
DIGEST = hashlib.sha256().digest()[:30] + b"12"
VERSION = Version("box", "tmp/a", 3, 3, size=1)


def file(kind, data=b"x", **facts):
    return TaskEffects(files=[FileChange("f", kind, 0o644, data, 7, **facts)])


@pytest.mark.parametrize(
    ("effects", "fields"),
    [
        (file(WHOLE), ("f", WHOLE, 0o644, b"x", b"", 7)),
        (file(WHOLE, basis=Basis.UNSURE), ("f", WHOLE, 0o644, b"x", b"unsure", 7)),
        (file(WHOLE, BLOB, basis=Basis.LOOKED), ("f", DEFERRED, 0o644, BLOB, b"looked", 7)),
        (file(EDIT, digest=DIGEST), ("f", EDIT, 0o644, b"x", DIGEST, 7)),
        (file(EDIT, BLOB), ("f", DEFERRED, 0o644, BLOB, b"new", 7)),
        (file(EDIT, basis=Basis.DAMAGED), ("f", EDIT, 0o644, b"x", b"damaged", 7)),
        (
            file(APPENDED, BLOB, basis=Basis.HEADER, header_bytes=12),
            ("f", DEFERRED, 0o644, BLOB, b"header 12", 7),
        ),
        (
            file(APPENDED, basis=Basis.ASSUMED_HEADER, header_bytes=1),
            ("f", APPENDED, 0o644, b"x", b"header +1", 7),
        ),
        (
            file(APPENDED, basis=Basis.FIRST_LINE, header_bytes=1),
            ("f", APPENDED, 0o644, b"x", b"first line 1", 7),
        ),
        (TaskEffects(printed=[b"text"]), ("", -1, 0, b"text")),
        (TaskEffects(printed=[BLOB]), ("", DEFERRED, 0, BLOB)),
        (TaskEffects(warnings=[b"pickle"]), ("", -4, 0, b"pickle")),
        (TaskEffects(notices=[Notice("/data", "desk")]), ("/data", -2, 0, "desk")),
        (TaskEffects(notices=[Notice("on a, b", is_about_machine=True)]), ("on a, b", -2, 0, "")),
        (TaskEffects(reads=[Read(Reading.LISTED, "a/*")]), ("", -1, 3, b"", b"a/*")),
        (TaskEffects(leftovers=[Leftover("tmp/a")]), ("tmp/a", -3)),
        (
            TaskEffects(leftovers=[Leftover("tmp/a", VERSION, b"x")]),
            ("tmp/a", -3, 0, b"x", json.dumps(list(VERSION)).encode()),
        ),
    ],
)
def test_each_effect_has_its_wire_form(effects, fields):
    assert to_wire(effects) == [Change(*fields)]
    assert from_wire([Change(*fields)]) == effects
