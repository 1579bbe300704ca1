"""Builds the mount options of a bubblewrap sandbox from lists of visible and hidden paths.

`sandbox.py` collects a `Mount` for each path, and `plan_mounts` orders them and removes the
redundant ones.

- A visible file has the same path inside the sandbox as outside. Any symbolic links in that path
  are recreated too.
- The innermost mount wins, so a hidden folder stays hidden inside a visible one.
- Some folders exist in the sandbox only as the parents of a mounted path. These are called facades.
  They are read-only, because anything that a script wrote there would be silently lost.
- A *share* is a folder that the machine's owner shows to jobs. If it lies on a file server that
  doesn't answer, as with a hung NFS mount, it is *late*: the sandbox starts without it.
  `mount_guard.py`, a process outside the sandbox, mounts it once the server answers.

For example, /srv/data is writable and /srv/data/a/keys is hidden. The plan is then:

    /                 hidden    The root is always an empty, read-only folder.
    /srv              facade    It exists only to lead to /srv/data.
    /srv/data         writable
    /srv/data/a       writable  It is a mount of its own, so that the job can't rename it.
    /srv/data/a/keys  hidden    An empty tmpfs covers it.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from grid.platform import mount_table
from grid.worker.sandbox import mount_guard
from grid.worker.sandbox.mount_guard import is_within

LINKS_MAX: Final = 40
"""The maximum number of symbolic links that are followed in one path. The kernel has the same
limit.
"""


class Kind(enum.IntEnum):
    """The way in which a path appears in the sandbox.

    If two mounts have the same path, the kind that is listed first here wins.
    """

    HIDDEN = enum.auto()
    """An empty, read-only folder covers the path."""
    WRITABLE = enum.auto()
    READ_ONLY = enum.auto()
    """The path is read-only, even if it lies inside a writable mount."""
    READABLE = enum.auto()
    """The path is read-only, unless it lies inside a writable mount."""
    LINK = enum.auto()
    """The path is a symbolic link, which is recreated in the sandbox."""
    PRIVATE = enum.auto()
    """The job sees a private folder at this path, unless another mount shows the real folder."""


SHOWN: Final = Kind.WRITABLE, Kind.READ_ONLY, Kind.READABLE
"""The kinds of mount that show an existing folder with all that lies below it."""


class Mount(NamedTuple):
    """One entry of the sandbox's file system.

    `path` is absolute, and none of its parents is a symbolic link. `source` is the file or folder
    to mount at `path`, or "" to mount the machine's own file at that path. For a symbolic link,
    `source` is the link's target.
    """

    path: str
    kind: Kind
    source: str = ""


class MountPlan(NamedTuple):
    """The bubblewrap options for a sandbox's file system, and a description of the result.

    `facades` lists the folders that exist only as parents of mounts, and the hidden folders.
    `private` lists the paths at which the job sees a private folder instead of the machine's
    folder. `mounted` lists the mount points inside those private folders. `guarded` tells
    `mount_guard.py` the rights of each mount, and which mounts are late.
    """

    options: list[str]
    facades: tuple[str, ...]
    private: tuple[str, ...]
    mounted: tuple[str, ...]
    guarded: list[str]


def resolve(path: str, kind: Kind, source: str = "") -> list[Mount]:
    """Return a mount for each symbolic link in an absolute path, and then for the resolved path."""
    links: list[Mount] = []
    real = "/"
    parts = path.split("/")
    while parts and len(links) < LINKS_MAX:
        step = os.path.normpath(os.path.join(real, parts.pop(0)))
        try:
            target = os.readlink(step)
        except OSError:
            real = step
            continue
        links.append(Mount(step, Kind.LINK, target))
        real = "/" if target.startswith("/") else real
        parts = target.split("/") + parts
    return [*links, Mount(real, kind, source)]


def show(paths: Iterable[str | os.PathLike[str]], kind: Kind = Kind.READ_ONLY) -> Iterator[Mount]:
    """Yield the mounts for those of the paths that exist."""
    for path in paths:
        if os.path.exists(path):
            yield from resolve(os.path.abspath(path), kind)


def plan_mounts(mounts: Iterable[Mount], unanswered: Sequence[str] = ()) -> MountPlan:
    """Order the mounts from the outside in, drop the redundant ones, and return the layout.

    bubblewrap would wait forever for the `unanswered` shares, so they are left to `mount_guard.py`.
    """
    # 1. Choose the mounts. `ancestor` is the nearest planned mount above a path, and `parents` are
    # the folders between the two, outermost first. For /a/b/c below the mount /, they are /a, /a/b.
    planned = {"/": Mount("/", Kind.HIDDEN)}
    facades: dict[str, None] = {}
    # Sorting puts a folder before its contents, and for equal paths puts the winning kind first.
    for mount in sorted(mounts):
        if mount.path in planned:
            continue
        parents = list[str]()
        ancestor = os.path.dirname(mount.path)
        while ancestor not in planned:
            parents.insert(0, ancestor)
            ancestor = os.path.dirname(ancestor)
        outer_kind = planned[ancestor].kind
        if not _is_needed(mount.kind, outer_kind):
            continue
        # Inside a writable mount, a job could rename a parent folder of this path. The files would
        # then be at a different path, where the next sandbox would not protect them. Mount points
        # can't be renamed, so make each parent a mount point.
        if outer_kind is Kind.WRITABLE:
            planned.update((path, Mount(path, Kind.WRITABLE)) for path in parents)
        # Inside a hidden or private folder, the parents exist only to lead to this path.
        elif outer_kind not in SHOWN:
            facades.update(dict.fromkeys(parents))
            # A private folder is writable, so facades inside it need a separate read-only mount.
            # Dot folders such as ~/.cache stay writable, because programs expect to write there.
            if (
                outer_kind is Kind.PRIVATE
                and parents
                and not os.path.basename(parents[0]).startswith(".")
            ):
                planned[parents[0]] = Mount(parents[0], Kind.HIDDEN)
        planned[mount.path] = mount
    hidden, private = (
        [mount.path for mount in planned.values() if mount.kind is kind]
        for kind in (Kind.HIDDEN, Kind.PRIVATE)
    )
    # `mount_guard.py` gets each mount as a letter for its rights and a path, such as "r/usr".
    guarded = [_guard_letter(mount) + mount.path for mount in planned.values()]
    # 2. Find the late mounts. Start from those inside an unanswered share, and move outwards where
    # that is necessary for safety. Keep only the outermost, since they include the others.
    unanswered_mounts = [
        path for path in planned if any(is_within(path, share) for share in unanswered)
    ]
    late_mounts = sorted({_late_root(path, planned) for path in unanswered_mounts})
    late_mounts = [
        path
        for path in late_mounts
        if not _is_below(path, late_mounts) and _can_come_late(path, planned)
    ]
    guarded += [mount_guard.UNANSWERED + path for path in late_mounts]
    # 3. Write the options. A late mount gets a folder without permissions as its mount point,
    # unless an enclosing mount shows the real folder. The mounts below it are left out.
    options: list[str] = []
    for path, mount in planned.items():
        if path in late_mounts and _enclosing_mount(path, planned).kind not in SHOWN:
            options += "--perms", "0000", "--tmpfs", path
        elif path not in ("/", *late_mounts) and not _is_below(path, late_mounts):
            options += _options(mount)
    # Hidden folders become read-only last, because bubblewrap must create mount points in them.
    for path in hidden:
        if not _is_below(path, late_mounts):
            options += "--remount-ro", path
    # 4. Describe the result, so that the job's processes can explain errors and track files.
    private_prefixes = tuple(f"{folder}/" for folder in private)
    mounted = tuple(path for path in planned if path.startswith(private_prefixes))
    all_facades = tuple(facades | dict.fromkeys(hidden))
    return MountPlan(options, all_facades, tuple(private), mounted, guarded)


def _is_below(path: str, folders: Iterable[str]) -> bool:
    """Return True if `path` lies inside one of `folders`. A folder is not inside itself."""
    return any(path != folder and is_within(path, folder) for folder in folders)


def _enclosing_mount(path: str, planned: dict[str, Mount]) -> Mount:
    """Return the innermost mount above `path`."""
    return planned[max((each for each in planned if _is_below(path, [each])), key=len)]


def _late_root(path: str, planned: dict[str, Mount]) -> str:
    """Return the mount that must be left out until the file server of `path` answers.

    Leaving out only `path` may be unsafe, because an enclosing mount shows the same files with its
    own rights. If /data is writable and /data/raw is read-only, the job could write to /data/raw
    meanwhile, so /data is left out too. That is unnecessary if /data/raw is a mount point of the
    machine, which can be made read-only without asking its server.

    Likewise, a hidden folder at or below `path` can't be covered until the server answers. Any
    enclosing mount that would show it is therefore left out too.
    """
    outer = _enclosing_mount(path, planned)
    contains_hidden = any(
        each.kind is Kind.HIDDEN and is_within(each.path, path) for each in planned.values()
    )
    is_mount_point = any(each.path == path for each in mount_table.read())
    if (outer.kind is Kind.WRITABLE and not is_mount_point) or (
        contains_hidden and outer.kind in SHOWN
    ):
        return _late_root(outer.path, planned)
    return path


def _can_come_late(path: str, planned: dict[str, Mount]) -> bool:
    """Return True if the sandbox can start without the mount at `path` and all mounts below it.

    It can't if one of those lies inside a hidden or private folder. An example is a share that
    contains the peer's home: the home is hidden, but the job's own folders are mounted inside it.
    """
    inner = [each for each in planned if _is_below(each, [path])]
    return planned[path].kind in SHOWN and all(
        _enclosing_mount(each, planned).kind in SHOWN for each in inner
    )


def _guard_letter(mount: Mount) -> str:
    """Return the letter for a mount's rights, or `OTHER` unless it shows the machine's own path."""
    if mount.kind not in SHOWN or mount.source:
        return mount_guard.OTHER
    return mount_guard.WRITABLE if mount.kind is Kind.WRITABLE else mount_guard.READ_ONLY


def _is_needed(kind: Kind, outer: Kind) -> bool:
    """Return True if a mount of this kind changes anything inside a mount of kind `outer`."""
    match kind:
        case Kind.HIDDEN:
            return outer in SHOWN
        case Kind.WRITABLE:
            return outer is not Kind.WRITABLE
        case Kind.READ_ONLY:
            return outer not in (Kind.READ_ONLY, Kind.READABLE)
    # READABLE, LINK and PRIVATE only supply a path that would otherwise be missing.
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
