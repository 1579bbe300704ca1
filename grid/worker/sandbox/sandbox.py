"""The command line that runs a program in the sandbox.

Inside, it has namespaces of its own, no capabilities, a seccomp filter, and the peer's user id. It
dies with the thread that started it. Rules:

- of the peer's home it sees only what the caller names;
- no mount is made through a folder that an earlier sandbox could write to.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from grid.ipc import wire
from grid.platform import loader
from grid.platform.capacity import physical_bytes
from grid.platform.memory import anonymous_file
from grid.worker.sandbox import seccomp, visible
from grid.worker.sandbox.mounts import Kind, Mount, is_within, lay_out, resolve, show

Paths: TypeAlias = Iterable[str | os.PathLike[str]]

LAUNCHER: Final = Path(__file__).with_name("launcher.py")
TMPDIR: Final = "/grid-tmp"
"""Not /tmp, where a script may mean a file to stay, so that it is brought home."""
SHARED_MEMORY_SHARE: Final = 0.25
"""Of the machine's memory, for /dev/shm."""
ISOLATION: Final = (
    "--unshare-all",
    "--unshare-user",
    "--cap-drop",
    "ALL",
    "--new-session",
    "--die-with-parent",
)


class Command(NamedTuple):
    """Run `argv` in a new process group, with `fds` passed on. It gets all environment variables
    that it is started with.
    """

    argv: list[str]
    fds: tuple[int, ...]
    walls: wire.Walls


class Sandbox:
    """How this peer makes sandboxes."""

    def __init__(
        self, bwrap: str, *, hidden: Paths = (), shares: Iterable[str] = (), gpus: bool = False
    ) -> None:
        """hidden: folders that stay so below what is shown. shares: as `--share` takes them,
        absolute.
        """
        self._bwrap = bwrap
        self.has_gpus = gpus
        """The machine's owner offers its GPUs to jobs that ask."""
        self._accounts = visible.accounts()
        # Links are followed once, before any job can have changed one.
        self._mounts = [
            *show(
                dict.fromkeys(
                    [
                        *visible.system(),
                        *visible.on_path(),
                        *visible.libraries(loader.library_path()),
                    ]
                )
            )
        ]
        self._mounts += show([*hidden, *visible.HIDDEN], Kind.HIDDEN)
        for share in shares:
            self._mounts += resolve(
                share.removesuffix(":rw"),
                Kind.WRITABLE if share.endswith(":rw") else Kind.READ_ONLY,
            )

    def inodes(self) -> tuple[tuple[int, int], ...]:
        """Return what the machine's paths lead to now. A sandbox goes on showing a file or folder
        that was replaced.
        """
        found = []
        for path in (*visible.NETWORK, *(mount.path for mount in self._mounts)):
            with contextlib.suppress(OSError):
                status = os.stat(path)
                found.append((status.st_dev, status.st_ino))
        return tuple(found)

    def variables(self, outside: dict[str, str], python: str) -> dict[str, str]:
        """Return a job's environment variables as they must be inside. python: its interpreter."""
        path = [
            os.path.dirname(python) if visible.is_shims(each) else each
            for each in outside["PATH"].split(os.pathsep)
        ]
        found = outside | {"TMPDIR": TMPDIR, "PATH": os.pathsep.join(path)}
        home = os.path.realpath(os.path.expanduser("~"))
        if home == "/" or any(
            mount.kind is Kind.READ_ONLY and is_within(home, mount.path) for mount in self._mounts
        ):
            found |= {"XDG_CACHE_HOME": f"{TMPDIR}/cache", "MPLCONFIGDIR": f"{TMPDIR}/matplotlib"}
        if os.geteuid() == 0:  # tar would give files to their owners, who don't exist inside
            found["TAR_OPTIONS"] = "--no-same-owner"
        return found

    @contextlib.contextmanager
    def command(
        self,
        argv: Sequence[str],
        folder: Path,
        *,
        readable: Paths = (),
        protected: Paths = (),
        writable: Paths = (),
        programs: Iterable[str] = (),
        network: bool = False,
        gpu: bool = False,
        temporary: Path | None = None,
        pid_max: int = 0,
    ) -> Iterator[Command]:
        """Yield the command that runs `argv` in a new sandbox; start it within the block. Raises
        OSError.

        `folder` is shown read-only, and what is written to /tmp and the home lands in its subfolder
        `private`. `programs` are shown with their libraries. They and `protected` are read-only
        even in a writable share. TMPDIR leads to `temporary`, if that is given. `pid_max`: see
        launcher.py.
        """
        settings = self._accounts | ({} if network else visible.hosts())
        mounts = [
            mount for mount in self._mounts if mount.path != "/etc/hosts" or "hosts" not in settings
        ]
        mounts += [
            *self._private(folder, settings),
            *show([folder, *protected, *(visible.NETWORK if network else ())]),
        ]
        mounts += show(
            dict.fromkeys(path for program in programs for path in visible.program(program))
        )
        gpus = visible.matching(visible.GPU_DEVICES) if gpu and self.has_gpus else []
        mounts += show(visible.matching(visible.GPU_FILES) if gpus else ())
        mounts += [] if temporary is None else [Mount(TMPDIR, Kind.LINK, str(temporary))]
        layout = lay_out([*mounts, *show(readable, Kind.READABLE), *show(writable, Kind.WRITABLE)])
        devices = [*visible.DEVICES, *gpus] if os.geteuid() == 0 else []
        fd = anonymous_file("seccomp")
        try:
            shares = any(mount.kind is Kind.WRITABLE for mount in self._mounts)
            os.pwrite(fd, seccomp.program(os.uname().machine, shares), 0)
            options = [
                *ISOLATION,
                *(["--share-net"] if network else []),
                "--seccomp",
                str(fd),
                "--chdir",
                "/",
            ]
            options += [*_dev(gpus), *_proc(bool(gpus)), *layout.options, "--remount-ro", "/dev"]
            private = tuple(path for path in layout.private if path != TMPDIR)
            facades = tuple(
                path for path in layout.facades if not path.startswith(("/dev", "/sys"))
            )
            walls = wire.Walls(facades, private, network, layout.mounted, os.urandom(8).hex())
            yield Command(
                [*_launcher(pid_max, devices), self._bwrap, *options, "--", *argv], (fd,), walls
            )
        finally:
            os.close(fd)

    def read_only(self, writable: Paths) -> list[str]:
        """Return the words before a trusted program that reads hostile data: it sees all, and can
        write only there.
        """
        binds = [
            word for path in map(os.path.realpath, writable) for word in ("--bind", path, path)
        ]
        system = "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc", "--remount-ro", "/proc"
        return [*_launcher(0, []), self._bwrap, *ISOLATION, "--share-net", *system, *binds, "--"]

    def _private(self, folder: Path, settings: dict[str, str]) -> Iterator[Mount]:
        (folder / "private").mkdir(parents=True, exist_ok=True)
        own = Path(tempfile.mkdtemp(dir=folder / "private"))
        for number, path in enumerate((TMPDIR, *visible.TEMPORARY, os.path.expanduser("~"))):
            (own / str(number)).mkdir()
            yield from resolve(path, Kind.PRIVATE, str(own / str(number)))
        for name, text in settings.items():
            (own / name).write_bytes(os.fsencode(text))
            yield Mount(f"/etc/{name}", Kind.READ_ONLY, str(own / name))


def _launcher(pid_max: int, devices: list[str]) -> list[str]:
    return [
        sys.executable,
        "-I",
        "-S",
        str(LAUNCHER),
        str(os.getpid()),
        str(pid_max),
        *devices,
        "--",
    ]


def _dev(gpus: list[str]) -> Iterator[str]:
    size = int(physical_bytes() * SHARED_MEMORY_SHARE)
    yield from ("--dev", "/dev", "--size", str(size), "--tmpfs", "/dev/shm")
    for device in gpus:
        yield from ("--dev-bind", device, device)


def _proc(gpus: bool) -> Iterator[str]:
    """Root needs no capability to change the kernel's settings in /proc, so it is read-only."""
    # Process 1 is bubblewrap, whose `exe` leads to its file on a writable mount.
    yield from ("--proc", "/proc", "--tmpfs", "/proc/1", "--remount-ro", "/proc/1")
    for path in (f"/proc/{name}" for name in os.listdir("/proc") if not name.isdigit()):
        mode = os.lstat(path).st_mode
        if path == "/proc/keys" or (
            os.geteuid() == 0 and stat.S_ISREG(mode) and not mode & stat.S_IROTH
        ):
            yield from ("--ro-bind", os.devnull, path)
        elif gpus and not stat.S_ISLNK(mode):
            yield from ("--ro-bind", path, path)
    if not gpus:  # CUDA must name its threads there
        yield from ("--remount-ro", "/proc")
