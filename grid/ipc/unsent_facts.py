"""Defines the facts that a job knows about the user's paths, apart from its placeholders.

`grid.packing.unsent` finds them, `project_listing.py` stores them, and the job checks its failed
lookups against them (`grid.api.folders.unsent_list`). For example, desk/ has job.py and a folder
data/ with a million files. If only job.py is sent, the job gets an empty folder data, and

    Fact("desk/data", Shape.CLOSED)

A fact whose name must stay on the user's machine is sent only as a hash. Releases before 0.16.0
have stored each fact as the text that is hashed, so `Fact.text` must never change.
"""

from __future__ import annotations

import enum
import hashlib
import os
from typing import Final, NamedTuple


class Claim(enum.StrEnum):
    """The kinds of statement that a `Fact` can make about a path on the user's machine."""

    UNSENT = "unsent"
    """The user has it, and the job has neither a copy nor a placeholder."""
    OUTSIDE = "outside"
    """The same, for a path outside the job's folder that the job's code names."""
    INNER_LINK = "link"
    """It is a link within the project, which may lead nowhere in a process without placeholders."""
    LINKED = "linked"
    """It was sent as a plain copy, but is linked to another name on the user's machine."""
    WITHHELD = "withheld"
    """No message may suggest sending it, nor any folder that contains it."""
    ABSENT = "absent"
    """It is a pattern for paths that the job may find missing."""
    EMPTY = "empty"
    """It is an unsent file without content."""


class Shape(enum.StrEnum):
    """The kinds of unsent folder whose entries the job can't list. `ANY` is any other path."""

    ANY = ""
    CLOSED = "/"
    """Any path in this folder may be an unsent one."""
    EMPTY_FOLDER = "/."
    HAS_HASHED = "/*"
    """This folder has entries that are listed only as hashes."""


_MARK: Final = ".///"
_PREFIXES: Final = {claim: f"{_MARK}{claim}/" for claim in Claim} | {
    Claim.UNSENT: "",
    Claim.LINKED: ".//",
}
_SEARCHED: Final = "./"
_HAVE_SHAPES: Final = Claim.UNSENT, Claim.OUTSIDE, Claim.INNER_LINK


class Fact(NamedTuple):
    """One thing that is true of a path on the user's machine."""

    name: str
    """The path, relative to the root of the job's folder unless it begins with "/" or "~"."""
    shape: Shape = Shape.ANY
    claim: Claim = Claim.UNSENT
    is_searched: bool = False
    """True above the project, and for the home's dotfiles. Libraries search there for their
    settings, so the fact counts only for the job's own code.
    """

    @property
    def text(self) -> str:
        """The fact as one string."""
        searched = _SEARCHED if self.is_searched else ""
        return f"{_PREFIXES[self.claim]}{searched}{self.name}{self.shape}"

    def hashed(self, salt: str) -> str:
        """Return a form that only somebody who knows the fact can recognize."""
        return hashlib.blake2s(os.fsencode(salt + self.text), digest_size=12).hexdigest()


def upgrade(texts: list[str]) -> tuple[list[Fact], list[str], str]:
    """Return the facts, the hashes and their salt from the list of a release before 0.16.0."""
    facts, hashes, salt = [], [], ""
    for text in texts:
        kind, _, rest = text.removeprefix(_MARK).partition("/")
        if not text.startswith(_MARK):
            claim = Claim.LINKED if text.startswith(_PREFIXES[Claim.LINKED]) else Claim.UNSENT
            facts.append(_parse(claim, text.removeprefix(_PREFIXES[claim])))
        elif kind == "hashed":
            hashes.append(rest)
        elif kind == "salt":
            salt = rest
        # Some releases have stored further kinds, which nothing reads.
        elif kind in [*Claim]:
            facts.append(_parse(Claim(kind), rest))
    return facts, hashes, salt


def _parse(claim: Claim, text: str) -> Fact:
    if claim not in _HAVE_SHAPES:
        return Fact(text, claim=claim)
    shape = next(each for each in reversed(Shape) if text.endswith(each))
    name = text.removesuffix(shape)
    return Fact(name.removeprefix(_SEARCHED), shape, claim, name.startswith(_SEARCHED))
