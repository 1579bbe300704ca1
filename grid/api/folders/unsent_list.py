"""Knows what the user has at a path that is missing in the job (see `grid.packing.unsent`).

The list describes the user's folder at the submission. Since then the job may have changed an
unsent path, and all its processes must agree on that: after the script has removed `out/`, no task
may find `out/a.csv`. Such a change is therefore recorded as a *mark*, which is an empty folder
below `patterns.MARKS` in the job's own folder. Marks thus reach tasks, replays and snapshots
exactly as the job's files do, and those of several tasks merge without a conflict.

The names in the user's home folder are listed only as hashes. A process learns such a fact when it
asks for that very name. Until then, `Shape.HAS_HASHED` tells it that the folder has more.
"""

from __future__ import annotations

import enum
import functools
import os
import re
from collections.abc import Iterator
from itertools import filterfalse, product, takewhile

from grid.api.folders import outside_writes, real_paths
from grid.api.patches import exists
from grid.ipc import patterns, project_listing, wire
from grid.ipc.unsent_facts import Claim, Fact, Shape


def has_facts(setup: wire.Setup) -> bool:
    """Return True if the job knows of paths that have no placeholder."""
    listing = project_listing.read(setup.unsent)
    return bool(listing.facts or listing.hashes)


def has_names(setup: wire.Setup) -> bool:
    """Return True if the job knows of anything that the user has and did not send."""
    return has_facts(setup) or bool(project_listing.read(setup.unsent).count)


def claimed(setup: wire.Setup, claim: Claim) -> list[str]:
    """Return the names of the facts with this claim."""
    return [fact.name for fact in project_listing.read(setup.unsent).claims(claim)]


def has(setup: wire.Setup, fact: Fact) -> bool:
    """Return True if the job knows this fact, as it is or as a hash."""
    return project_listing.read(setup.unsent).has(fact)


def absolute(name: str, setup: wire.Setup) -> str:
    """Return the path at which the job would look for a fact's name."""
    return real_paths.expanded(os.path.join(setup.code, os.path.expanduser(name)))


def is_absent(path: str, setup: wire.Setup) -> bool:
    """Return True if the job is meant to lack a missing path, or was sent all such paths."""
    names = claimed(setup, Claim.ABSENT)
    return any(patterns.matcher(absolute(name, setup))(path) for name in names)


REVEALED_MAX = 10_000
"""A process remembers this many paths for which it has searched the hashes."""


class Kind(enum.Enum):
    """The things that the user may have at a path."""

    FILE = enum.auto()
    FOLDER = enum.auto()
    UNKNOWN = enum.auto()


class Mark(enum.StrEnum):
    """The ways in which the job may have changed an unsent path, with all below it."""

    REMOVED = patterns.REMOVAL_MARK
    GONE = patterns.GONE_MARK
    DOUBTFUL = ".doubtful"
    """Another program may have removed it."""
    EXTENDED = ".extended"
    """The job has appended to it, and so has only the end of the file."""


def mark(root: str, name: str, kind: Mark) -> None:
    """Mark a name in the copy `root` of the job's folder. Raises OSError."""
    os.makedirs(f"{root}/{patterns.MARKS}/{name}/{kind}", exist_ok=True)


def has_mark(root: str, name: str, kind: Mark) -> bool:
    """Return True if a name in the copy `root`, or a folder above it, has such a mark."""
    marks = f"{root}/{patterns.MARKS}"
    return exists(marks) and any(
        exists(f"{marks}/{each}/{kind}") for each in patterns.upwards(name)
    )


def is_extended(root: str, name: str) -> bool:
    """Return True if the file of this name has only what the job has appended to the user's."""
    return has_mark(root, name, Mark.EXTENDED) and not has_mark(root, name, Mark.REMOVED)


def marked_names(root: str, kind: Mark) -> set[str]:
    """Return the names that have such a mark themselves."""
    marks = f"{root}/{patterns.MARKS}"
    return {path[len(marks) + 1 :] for path, kinds, _ in os.walk(marks) if kind in kinds}


class Names:
    """The user's unsent files and folders, by the absolute paths that they would have here.

    Those that have placeholders are left out, since the disk answers for them.
    """

    def __init__(self, setup: wire.Setup, unwatched: str = "") -> None:
        self._setup = setup
        self._unwatched = unwatched and f"(?<![^/]){unwatched}(?![^/])"
        """A regular expression for the names that a shell may have removed, or ""."""
        self.kinds: dict[str, Kind] = {}
        self.unlisted: dict[str, None] = {}
        """The folders that may hold more than `kinds` has."""
        self.searched: set[str] = set()
        """The paths in the folders above the project and in the home, where libraries search."""
        self._children: dict[str, list[str]] = {}
        listing = project_listing.read(setup.unsent)
        self.has_hashes = bool(listing.hashes)
        self._reveal = functools.lru_cache(REVEALED_MAX)(self._add_hashed)
        for fact in listing.claims(Claim.UNSENT):
            self._add(fact)
        if not setup.has_placeholders:
            for name, unsent in listing.unsent_below():
                kind = Kind.FOLDER if unsent.is_folder else Kind.FILE
                self._add_path(f"{setup.code}/{name}", kind)
            for fact in listing.claims(Claim.INNER_LINK):
                self._add(fact)
        for fact in filterfalse(self._answers_itself, listing.claims(Claim.OUTSIDE)):
            self._add(fact)
        for folder in self.kinds.keys() & {*self._children, *self.unlisted}:
            self.kinds[folder] = Kind.FOLDER

    def _answers_itself(self, fact: Fact) -> bool:
        """Return True if this machine's own answer counts for a path outside the job's folder."""
        path = absolute(fact.name, self._setup)
        if fact.name.startswith(("/", "~")):
            return not fact.is_searched and self._is_visible(path)
        # A name above the job's folder may lead to one of this machine's own files.
        return exists(path)

    def _add(self, fact: Fact) -> None:
        path = absolute(fact.name, self._setup)
        if fact.is_searched:
            self.searched.add(path)
        if fact.shape is Shape.CLOSED:
            self.unlisted[path] = None
        elif fact.shape is Shape.HAS_HASHED:
            self._add_path(path + patterns.UNNAMED, Kind.UNKNOWN)
        else:
            self._add_path(path, Kind.FILE)

    def _add_path(self, path: str, kind: Kind) -> None:
        if path not in self.kinds and self.is_inside(path):
            self._children.setdefault(path.rpartition("/")[0], []).append(path)
        self.kinds.setdefault(path, kind)

    def _add_hashed(self, path: str) -> None:
        """Add the hashed facts for `path` and the folders above it. `_reveal` does so once."""
        name = path.removeprefix(f"{self._setup.code}/")
        if not self.has_hashes or name == path:
            return
        self._reveal(os.path.dirname(path))
        for is_searched, shape in product((False, True), Shape):
            if has(self._setup, fact := Fact(name, shape, is_searched=is_searched)):
                self._add(fact)
                if shape is not Shape.ANY and path in self.kinds:
                    self.kinds[path] = Kind.FOLDER

    def _is_visible(self, path: str) -> bool:
        """Return True if the job sees the user's own `path`, and so whether it still exists."""
        sandbox = self._setup.sandbox
        if sandbox is None:
            return not self._setup.is_remote or exists(path)
        # Look only at a facade's own entry. What lies deeper may be on a file server that doesn't
        # answer, and the job's processes must start all the same.
        tops = (each for each in self.upwards(path) if os.path.dirname(each) in sandbox.facades)
        is_hidden = not exists(next(tops, "/"))
        return not (is_hidden or outside_writes.current.is_private(path))

    def is_inside(self, path: str) -> bool:
        return f"{path}/".startswith(f"{self._setup.code}/")

    def upwards(self, path: str) -> Iterator[str]:
        """Yield `path` and the folders above it, up to the job's folder if it lies in that."""
        for each in takewhile("/".__ne__, patterns.upwards(path)):
            yield each
            if each == self._setup.code:
                return

    def at_home(self, path: str) -> Kind | None:
        """Return what the user has at `path` and has not sent, whatever the job has there."""
        self._reveal(path)
        kind = self.kinds.get(path)
        if kind is None and self.unlisted:
            is_unlisted = any(map(self.unlisted.__contains__, self.upwards(path)))
            # A folder that the job has is not in `kinds`, even if it is unlisted.
            if is_unlisted and not is_absent(path, self._setup):
                kind = Kind.UNKNOWN
        if kind is None or self.has_mark(path, Mark.REMOVED):
            return None
        if self._unwatched and re.search(self._unwatched, path.removeprefix(self._setup.code)):
            return None
        return Kind.UNKNOWN if self.has_mark(path, Mark.DOUBTFUL) else kind

    def lacked(self, path: str) -> Kind | None:
        """Return what the user has at `path`, if the job has nothing there."""
        kind = self.at_home(path)
        return kind if kind and not exists(path) else None

    def children(self, folder: str) -> list[str]:
        """Return the paths in a folder that only the user has."""
        self._reveal(folder)
        return [*filter(self.lacked, self._children.get(folder, ()))]

    def below(self, folder: str) -> Iterator[str]:
        """Yield the outermost unsent paths below a folder, at any depth."""
        for parent, paths in self._children.copy().items():
            if f"{parent}/".startswith(f"{folder}/") and parent not in self.kinds:
                yield from filter(self.at_home, paths)

    def is_unlisted(self, folder: str) -> bool:
        """Return True if the user may have more in a folder than `children` says."""
        return self.at_home(folder + patterns.UNNAMED) is Kind.UNKNOWN

    def folders(self) -> set[str]:
        """Return the folders that are known to have unsent entries."""
        return self.unlisted.keys() | self._children.keys()

    def holds_any(self, path: str) -> bool:
        """Return True if the user may have an unsent file at or below `path`."""
        return bool(self.at_home(path)) or any(
            f"{folder}/".startswith(f"{path}/") and not self.has_mark(folder, Mark.REMOVED)
            for folder in self.folders()
        )

    def matching(self, pattern: str) -> list[str]:
        """Return the listed paths that match an absolute pattern, and that the job lacks."""
        folder, rest = patterns.split(pattern)
        is_deep = "/" in rest or "**" in rest
        paths = [*self.kinds] if is_deep else self._children.get(folder, [folder])
        # With `whole`, a path doesn't match merely because a folder above it does.
        matches = filter(patterns.matcher(pattern, whole=True), paths)
        return [*filter(self.lacked, matches)]

    def to_name(self, path: str) -> str:
        """Return the outermost unsent folder above `path`, so that one option covers all in it."""
        self._reveal(path)
        above = [*self.upwards(path)]
        below_workdir = takewhile(self._setup.workdir.__ne__, above)
        unlisted = next(filter(self.unlisted.__contains__, below_workdir), path)
        return next(filter(self.kinds.__contains__, reversed(above)), unlisted)

    def mark(self, path: str, kind: Mark) -> None:
        mark(self._setup.code, self._name_of(path), kind)

    def has_mark(self, path: str, kind: Mark) -> bool:
        return has_mark(self._setup.code, self._name_of(path), kind)

    def _name_of(self, path: str) -> str:
        return patterns.manifest_name(path.removeprefix(f"{self._setup.code}/"))
