"""From the paths that a sandbox shows and hides to bubblewrap's options.

Rules:
- whatever is shown has the path that it has outside, and the links that lead to it;
- the innermost mount counts, so a hidden folder stays hidden below a shown one;
- a folder that exists only on the way to something else is read-only: what a script wrote there
  would be lost.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

LINKS_MAX: Final = 40
"""On the way to one file, as in the kernel."""


class Kind(enum.IntEnum):
    """Of two mounts at one path, the earlier kind counts."""

    HIDDEN = enum.auto()
    WRITABLE = enum.auto()
    READ_ONLY = enum.auto()
    READABLE = enum.auto()
    """Read-only, unless it lies in something writable."""
    LINK = enum.auto()
    PRIVATE = enum.auto()
    """A folder of the job's stands in for the machine's, unless that is shown."""


SHOWN: Final = Kind.WRITABLE, Kind.READ_ONLY, Kind.READABLE


class Mount(NamedTuple):
    """path: absolute, without links. source: what is put there, if not the machine's own; of a
    link, its target.
    """

    path: str
    kind: Kind
    source: str = ""


class Layout(NamedTuple):
    """A sandbox's file system. See `wire.Walls` for the folders."""

    options: list[str]
    facades: tuple[str, ...]
    private: tuple[str, ...]
    mounted: tuple[str, ...]


def resolve(path: str, kind: Kind, source: str = "") -> list[Mount]:
    """Return the links on the way to an absolute path, and last the mount of what it leads to."""
    links: list[Mount] = []
    real, left = "/", path.split("/")
    while left and len(links) < LINKS_MAX:
        step = os.path.normpath(os.path.join(real, left.pop(0)))
        try:
            target = os.readlink(step)
        except OSError:
            real = step
            continue
        links.append(Mount(step, Kind.LINK, target))
        real, left = "/" if target.startswith("/") else real, target.split("/") + left
    return [*links, Mount(real, kind, source)]


def show(paths: Iterable[str | os.PathLike[str]], kind: Kind = Kind.READ_ONLY) -> Iterator[Mount]:
    """Yield the mounts for those of the paths that exist."""
    for path in paths:
        if os.path.exists(path):
            yield from resolve(os.path.abspath(path), kind)


def is_within(path: str, folder: str) -> bool:
    """Return whether a path is a folder, or lies below it."""
    return f"{path}/".startswith(folder.rstrip("/") + "/")


def lay_out(mounts: Iterable[Mount]) -> Layout:
    """Put mounts in order, without those that change nothing."""
    made = {"/": Mount("/", Kind.HIDDEN)}
    facades: dict[str, None] = {}
    for mount in sorted(mounts):
        if mount.path in made:
            continue
        between, above = list[str](), os.path.dirname(mount.path)
        while above not in made:
            between.insert(0, above)
            above = os.path.dirname(above)
        outer = made[above].kind
        if not _is_needed(mount.kind, outer):
            continue
        # a mount point can't be renamed, which would uncover this for the next sandbox
        if outer is Kind.WRITABLE:
            made.update((path, Mount(path, Kind.WRITABLE)) for path in between)
        elif outer not in SHOWN:
            facades.update(dict.fromkeys(between))
            # ~/.cache
            if (
                outer is Kind.PRIVATE
                and between
                and not os.path.basename(between[0]).startswith(".")
            ):
                made[between[0]] = Mount(between[0], Kind.HIDDEN)
        made[mount.path] = mount
    hidden, private = (
        [mount.path for mount in made.values() if mount.kind is kind]
        for kind in (Kind.HIDDEN, Kind.PRIVATE)
    )
    options = [word for mount in made.values() if mount.path != "/" for word in _options(mount)]
    options += [word for path in hidden for word in ("--remount-ro", path)]
    inside = tuple(f"{folder}/" for folder in private)
    mounted = tuple(path for path in made if path.startswith(inside))
    return Layout(options, tuple(facades | dict.fromkeys(hidden)), tuple(private), mounted)


def _is_needed(kind: Kind, outer: Kind) -> bool:
    match kind:
        case Kind.HIDDEN:
            return outer in SHOWN
        case Kind.WRITABLE:
            return outer is not Kind.WRITABLE
        case Kind.READ_ONLY:
            return outer not in (Kind.READ_ONLY, Kind.READABLE)
    return outer not in SHOWN


def _options(mount: Mount) -> tuple[str, ...]:
    match mount.kind:
        case Kind.HIDDEN:
            return "--tmpfs", mount.path
        case Kind.LINK:
            return "--symlink", mount.source, mount.path
        case Kind.WRITABLE | Kind.PRIVATE:
            return "--bind-try", mount.source or mount.path, mount.path
    return "--ro-bind-try", mount.source or mount.path, mount.path
