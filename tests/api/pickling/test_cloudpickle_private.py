"""Only the adapter uses private names of cloudpickle, so a new version has one file to check."""

from __future__ import annotations

import re
from pathlib import Path

from cloudpickle import cloudpickle

from grid.api.pickling import cloudpickle_private
from tests.program import ROOT

PRIVATE_NAMES = {
    name for name in (*vars(cloudpickle), *vars(cloudpickle.Pickler)) if re.match(r"_[^_]", name)
}


def private_names_in(text: str) -> set[str]:
    """Return cloudpickle's private names in a text, also in its strings and comments.

    The second pattern finds those that the installed version lacks, and keys of a function's state.
    """
    known = PRIVATE_NAMES.intersection(re.findall(r"\b_\w+", text))
    return known.union(re.findall(r"\b(?:cloudpickle\._[^_\W]|_cloudpickle_)\w*", text))


def test_only_the_adapter_uses_private_names_of_cloudpickle() -> None:
    uses = {
        path: names
        for package in ("grid", "dht", "cli")
        for path in Path(ROOT, package).rglob("*.py")
        if (names := private_names_in(path.read_text()))
    }
    assert uses.pop(Path(cloudpickle_private.__file__))
    assert uses == {}
