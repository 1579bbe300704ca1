"""Tells which facts of a snapshot the manual shows, and which removals the changelog announces.

The guard holds only what users could rely on. A hidden option or an undocumented member may go
without a word. A documented one may go if an upgrade step of the coming release names it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from tests.program import ROOT
from tests.upgrade.releases import PREVIOUS

_NAME = re.compile(r"(?<![\w<-])-{0,2}[A-Za-z_][\w-]*")
_KIND = re.compile(r"( (includes|requires|range|default|position|repeated|tag|\d\d))+$")
"""Matches the last words of a fact, which say what it states about its subject."""


def name_in(fact: str) -> str:
    """Return the option, parameter, member, JSON key or message type that a fact is about.

    For an argument that has only a position, that is its function or its command.
    """
    return _NAME.findall(_KIND.sub("", fact))[-1]


def _sections(page: str, heading: str) -> dict[str, str]:
    """Return the texts of a reference page's sections, by the group that `heading` captures."""
    introduction, *parts = re.split(f"(?m)^{heading}$", (ROOT / page).read_text())
    return {name: introduction + text for name, text in zip(parts[::2], parts[1::2], strict=True)}


def documented_api(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return those facts of `probes.interface.api` that the reference shows."""
    sections = _sections("docs/reference/api.md", "### (?:class )?`(.+)`")
    # A `grid.File` is documented as a `Path`, and so has all its members.
    shown = {*_NAME.findall(" ".join([*sections, *sections.values()])), *dir(Path)}

    def is_shown(fact: str) -> bool:
        called = re.match(r"(grid\.[A-Z]\w*)(\(| requires)", fact)
        if called and "def __init__" not in sections[called[1]]:
            return False
        return all(name in shown or name[:2] == "__" for name in _NAME.findall(_KIND.sub("", fact)))

    return {fact: value for fact, value in facts.items() if is_shown(fact)}


def documented_commands(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return those facts of `probes.interface.commands` that the reference shows."""
    sections = _sections("docs/reference/commands.md", "## `(.+)`")

    def is_shown(fact: str) -> bool:
        command = re.match(r"grid( \w+)?", fact)[0]
        text = sections.get(command, "")
        if "as for [`grid join`]" in text:
            text += sections["grid join"]
        return name_in(fact) in _NAME.findall(text)

    return {fact: value for fact, value in facts.items() if is_shown(fact)}


def announced(changelog: str) -> set[str]:
    """Return the names in backticks in the upgrade steps of the release after `PREVIOUS`."""
    coming, heading, _ = changelog.partition(f"\n## {PREVIOUS}\n")
    assert heading, f"the changelog has no section for {PREVIOUS}"
    steps = re.findall(r"(?ms)^### Upgrade steps$(.*?)(?=^#|\Z)", coming)
    return {*_NAME.findall(" ".join(re.findall(r"`([^`]+)`", "".join(steps))))}


def may_change(fact: str, promised: Any, offered: Any, names: Collection[str]) -> bool:
    """Return whether `names` announce that a fact has changed, or is gone if `offered` is None."""
    if fact.endswith(" includes") and offered is not None:
        return all(each.partition("=")[0] in names for each in {*promised} - {*offered})
    if fact.endswith(" position"):
        # A parameter moves if its function loses an earlier one.
        return name_in(fact) in names or name_in(fact.rpartition("(")[0]) in names
    return name_in(fact) in names
