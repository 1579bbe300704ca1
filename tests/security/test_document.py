"""Checks that the tests which the threat model cites still exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_each_test_that_it_names_exists() -> None:
    named = re.findall(r"`(tests/\S+)::(\w+)`", (ROOT / "docs/design/threat-model.md").read_text())
    assert named
    assert [name for path, name in named if f"def {name}(" not in (ROOT / path).read_text()] == []
