"""Makes a worker's overlay mount act like a plain copy of the job's folder.

Each worker needs a private, writable version of the job's files, and Linux's overlayfs provides one
without copying. The lower layer holds the job's initial files (the base snapshot), which all
workers share and which never changes. The kernel copies a file up into the worker's own upper layer
before its first change. The file a.csv of the worker with the folder W thus has three paths:

    WORKSPACE/work/W/a.csv    in the overlay, where tasks see it
    WORKSPACE/code/a.csv      in the lower layer (`Overlays._lower`)
    /grid-work/W/a.csv        in the upper layer, once it is copied up (`Overlays.upper`)

An overlay that an ordinary user has mounted differs from a plain folder. The worker's seccomp
filter therefore pauses each rename, link and write, and passes it to the fork server (the process
that starts the workers). That process makes up for two differences:

- A copied-up file has a new file handle. `stubs.Table` recognizes stubs (sparse placeholders for
  files that were not downloaded yet) by their handles, so it would take the copy's zeros for
  content. `adopt` copies a file up and reports the copy, so that its new handle is known too.
- The overlay is a mount of its own, so nothing can be renamed between it and `TMPDIR`. `cross`
  carries out such a rename.

The kernel also copies files up without a paused call, as for `chmod`. Such a copy is *unadopted*.
It still has its original name, by which we find the lower file and treat the two as one. The copy
must therefore be adopted before it gets another name.

The other differences are not hidden. The fork server refuses each call that would reveal one, and
the task runs again in a plain copy (see `grid.api.session.interruptions`):

- A folder of the lower layer can't be renamed.
- A new hard link to a file from the lower layer reports another inode number than the file. `cp`
  and `shutil.copyfile` would then copy the file onto itself, and so empty it.
- A file reports another device outside the mount than inside. One that crosses the boundary would
  not match its other names, nor the descriptors and locks that processes already have.
- A memory map of a lower file misses all writes. So does a map that is made after the copy-up, from
  a descriptor that was opened before it.

The kernel caches names, so a name that a program may have looked up is changed only through the
mount, and never in the upper layer directly.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Final

UPPER: Final = "/grid-work"
"""A sandbox shows the job's folder `work` here once more, without the overlays on top of it."""
_ORIGIN: Final = "user.overlay.origin"
"""The kernel sets this attribute on each copy, and hides it from the users of the mount."""
_ADOPTED: Final = "user.overlay.adopted"
"""Our own attribute, which is hidden too. It holds the path of the lower file."""


class Overlays:
    """The overlays in one workspace. The methods take real paths, and raise OSError.

    `on_copied` is called with the paths of a lower file and of its adopted copy.
    """

    def __init__(self, workspace: str, on_copied: Callable[[str, str], None]) -> None:
        self.work = f"{workspace}/work/"
        self.snapshot = f"{workspace}/code/"
        self._on_copied = on_copied

    def upper(self, path: str) -> str:
        """Return the path that a name in an overlay has in the upper layer."""
        return f"{UPPER}/{path.removeprefix(self.work)}"

    def _lower(self, path: str) -> str:
        # The partition drops the name of the worker's folder.
        return self.snapshot + path.removeprefix(self.work).partition("/")[2]

    def underlying(self, path: str) -> str:
        """Return a file's path in the layer that it belongs to, or "" if it is outside `work`."""
        if not path.startswith(self.work):
            return ""
        return self._lower(path) if self.is_lower(path) else self.upper(path)

    def is_lower(self, path: str) -> bool:
        """Return True if an existing file comes from the lower layer, and was not adopted."""
        upper = self.upper(path)
        return not os.path.lexists(upper) or is_unadopted(upper)

    def has_origin(self, path: str) -> bool:
        """Return True if an existing file comes from the lower layer, even under another name."""
        upper = self.upper(path)
        return not os.path.lexists(upper) or _ORIGIN in os.listxattr(upper, follow_symlinks=False)  # type: ignore[attr-defined, unused-ignore]

    def is_original(self, path: str) -> bool:
        """Return True if `path` is the lower file of that name or its copy, even an edited one.

        Return False if the job has put another file in its place.
        """
        with contextlib.suppress(OSError):
            lower = os.fsencode(self._lower(path))
            return self.is_lower(path) or os.getxattr(self.upper(path), _ADOPTED) == lower  # type: ignore[attr-defined, unused-ignore]
        return False

    def adopt(self, path: str) -> None:
        """Copy a lower file up, report the copy to `on_copied`, and mark it as adopted."""
        if self.is_lower(path):
            # This call copies the file up, but changes nothing that inotify would report.
            os.chown(path, -1, -1)
            self._on_copied(self._lower(path), upper := self.upper(path))
            # Only a writable file can get an attribute.
            mode = os.stat(upper).st_mode
            os.chmod(upper, mode | 0o200)
            os.setxattr(upper, _ADOPTED, os.fsencode(self._lower(path)))  # type: ignore[attr-defined, unused-ignore]
            os.chmod(upper, mode)

    def copy_entries_up(self, folder: str) -> None:
        """Copy a folder's direct entries up, if it comes from the lower layer of an overlay.

        A later copy would change the folder's ctime, and tar fails if that happens while it reads.
        """
        if folder.startswith(self.work) and os.path.isdir(self._lower(folder)):
            for name in os.listdir(self._lower(folder)):
                path = f"{folder}/{name}"
                if os.path.lexists(path) and not os.path.lexists(self.upper(path)):
                    os.chown(path, -1, -1)

    def cross(self, root: str, source: str, target: str) -> None:
        """Rename a file or a folder into or out of the overlay at `root`, and keep its inode.

        The kernel refuses to do that across mounts. The file therefore passes through a temporary
        folder that has two paths: one in the overlay, and one below `UPPER`. It arrives by the
        path on the source's mount, and departs by the path on the target's mount.

        The end outside the overlay must lie in `work` too. `upper` then gives a second path of that
        same file, on the mount of `UPPER`.
        """
        os.mkdir(folder := f"{root}/.grid-{os.urandom(8).hex()}")
        arrival = departure = f"{folder}/entry"
        if source.startswith(f"{root}/"):
            # The file leaves the overlay. The second step takes place below `UPPER`.
            departure = self.upper(departure)
            target = self.upper(target)
        else:
            # The file enters the overlay. The first step takes place below `UPPER`.
            source = self.upper(source)
            arrival = self.upper(arrival)
        try:
            os.rename(source, arrival)
            os.rename(departure, target)
        except OSError:
            with contextlib.suppress(FileNotFoundError):
                os.rename(arrival, source)
            raise
        finally:
            os.rmdir(folder)


def is_unadopted(upper: str) -> bool:
    """Return True if a file in an upper layer still stands for the lower one. Raises OSError."""
    names = os.listxattr(upper, follow_symlinks=False)  # type: ignore[attr-defined, unused-ignore]
    return _ORIGIN in names and _ADOPTED not in names


def has_hard_links(path: str) -> bool:
    """Return True if a file at or below `path` has several names. Raises OSError."""
    if os.path.islink(path) or not os.path.isdir(path):
        return os.lstat(path).st_nlink > 1
    files = (f"{folder}/{name}" for folder, _, names in os.walk(path) for name in names)
    return any(map(has_hard_links, files))


def refused_path(root: str) -> str:
    """Return the path of the file that says that a task of the job has needed a plain copy.

    `root` is any worker's folder. While the file exists, this machine starts no task in an overlay.
    """
    return f"{os.path.dirname(root)}/.overlay-refused"
