"""Builds the bubblewrap command line that runs a program in the sandbox.

The peer creates one `Sandbox` at startup. That object supplies the commands that start a job's
processes and install its packages. A sandboxed program gets its own namespaces, no capabilities, a
seccomp filter, and the peer's user id. The program is killed when the thread that started it
exits, so start it from a long-lived thread.

- The program sees only those parts of the peer's data folder that the caller names explicitly.
- No mount path passes through a folder that a previous sandbox could write to. A job could have
  planted a symbolic link there.

A *share* is a folder that the machine's owner shows to jobs with `--share`. It is *unanswered*
while its file server doesn't respond. Any access to it could then block forever.
"""

from __future__ import annotations

import contextlib
import copy
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from grid.ipc import wire
from grid.ipc.shares import OWNER_CHARS
from grid.platform import loader, mount_table, overlays
from grid.platform.capacity import physical_bytes
from grid.platform.memory import anonymous_file
from grid.worker.sandbox import mount_guard, seccomp, visible
from grid.worker.sandbox.mount_guard import is_within
from grid.worker.sandbox.mounts import SHOWN, Kind, Mount, MountPlan, plan_mounts, resolve, show
from grid.worker.sandbox.shares import Share, job_warnings

Paths: TypeAlias = Iterable[str | os.PathLike[str]]

LAUNCHER: Final = Path(__file__).with_name("launcher.py")
TMPDIR: Final = "/grid-tmp"
"""The folder for temporary files. It is separate from /tmp, because all files that tasks leave in
/tmp are sent back to the user. A file in this folder is sent only if the job prints its path.
"""
STARTUP: Final = "/grid-startup"
"""The folder of the empty files to which `visible.STARTUP_FILES` are links. Installers append to
those, so they are writable. They lie outside the home folder, whose files count as output.
"""
GIT: Final = "/grid-git"
"""A link to the folder of the job's stand-in for `git`. A script may pass that program's path to
its tasks, so the path is the same on every machine.
"""
SHARED_MEMORY_SHARE: Final = 0.25
"""The size of a sandbox's /dev/shm, as a fraction of the machine's memory."""
ISOLATION: Final = (
    "--unshare-all",
    "--unshare-user",
    "--cap-drop",
    "ALL",
    "--new-session",
    "--die-with-parent",
)


class Command(NamedTuple):
    """A command that starts a sandbox, and a description of the sandbox for the processes in it.

    Run `argv` in a new process group, and let it inherit `fds`. Every variable in the command's
    environment is visible inside the sandbox.
    """

    argv: list[str]
    fds: tuple[int, ...]
    sandbox_info: wire.SandboxInfo


class Sandbox:
    """The settings that all sandboxes on this machine have in common."""

    def __init__(
        self, bwrap: str, *, hidden: Paths = (), shares: Sequence[Share] = (), owner: str = ""
    ) -> None:
        """Collect the paths that every sandbox shows. `bwrap` is the path of bubblewrap.

        The folders in `hidden` stay invisible even if they lie inside a visible folder. Of the
        `shares` for one owner, only those of `owner` are shown.
        """
        self._bwrap = bwrap
        self.shares = tuple(share for share in shares if share.is_for(owner))
        hidden = [*hidden]
        owners = [] if owner else sorted({share.owner for share in shares} - {""})
        self._by_owner = {
            each: Sandbox(bwrap, hidden=hidden, shares=shares, owner=each) for each in owners
        }
        # Another owner's share must not show through a shared folder above it.
        shown = [share.path for share in self.shares]
        for path in (share.path for share in shares if share.path not in shown):
            if any(is_within(path, folder) for folder in shown):
                hidden.append(path)
        self._accounts = visible.accounts()
        """The texts of a minimal /etc/passwd and /etc/group, by file name."""
        # `visible` lists paths of this machine. `show` makes mounts of those that exist, which are
        # read-only unless it is given another `Kind`. It also resolves symbolic links, which for
        # these paths happens only here, before any job could have changed them.
        common = {
            *show([*visible.system(), *visible.libraries(loader.library_path())]),
            *show([*hidden, *visible.HIDDEN], Kind.HIDDEN),
            *(mount for share in self.shares for mount in share.mounts),
        }
        self._mounts = common.union(show(visible.on_path(is_trusted=True)))
        self._personal: dict[str, str] = {}
        """The folders on PATH that are not shown for being there, each with its real path."""
        self._untrusted = self
        # Where both kinds of job see the same, a sandbox that was started ahead can serve either.
        untrusted_mounts = common.union(show(visible.on_path(is_trusted=False)))
        if untrusted_mounts != self._mounts:
            self._untrusted = copy.copy(self)
            self._untrusted._mounts = untrusted_mounts
            self._untrusted._personal = {
                folder: os.path.realpath(folder) for folder in visible.personal_on_path()
            }

    def for_job(self, is_trusted: bool, owner: bytes = b"") -> Sandbox:
        """Return the settings for a job. Only a trusted one sees the personal folders on PATH."""
        sandbox = self._by_owner.get(owner.hex()[:OWNER_CHARS], self)
        return sandbox if is_trusted else sandbox._untrusted

    def identities(self, more: Iterable[str], unanswered: Sequence[str]) -> tuple[object, ...]:
        """Return what each mounted path currently leads to, and the mounts below those paths.

        If a mounted file or folder is replaced outside, a running sandbox keeps showing the old
        one. A sandbox that was started ahead of its job is therefore out of date if the result
        has changed since its start. `more` are further paths that the sandbox shows. Nothing in the
        `unanswered` shares is touched.
        """
        paths = [*visible.NETWORK, *more, *(mount.path for mount in self._mounts)]
        identities: list[object] = []
        for path in paths:
            if not any(is_within(path, share) for share in unanswered):
                with contextlib.suppress(OSError):
                    status = os.stat(path)
                    identities.append((status.st_dev, status.st_ino))
        folders = tuple(f"{path}/" for path in paths)
        identities += [each.device for each in mount_table.read() if each.path.startswith(folders)]
        return tuple(identities)

    @property
    def has_writable_shares(self) -> bool:
        """True if jobs can leave files in a folder that other users may be able to read."""
        return any(share.is_writable for share in self.shares)

    def variables(self, outside: dict[str, str], python: str) -> dict[str, str]:
        """Adapt a job's environment variables to the sandbox. `python` is the job's interpreter."""
        folders = outside["PATH"].split(os.pathsep)
        path = [each for folder in folders for each in self._in_place_of(folder, python)]
        env = outside | {"TMPDIR": TMPDIR, "PATH": os.pathsep.join(path)}
        # AMD's runtime would otherwise move its threads to all cores, which `--cores` forbids.
        env["HSA_OVERRIDE_CPU_AFFINITY_DEBUG"] = "0"
        home = os.path.realpath(os.path.expanduser("~"))
        if home == "/" or any(
            mount.kind is Kind.READ_ONLY and is_within(home, mount.path) for mount in self._mounts
        ):
            # The home folder is read-only in this case, so caches need another place.
            env |= {"XDG_CACHE_HOME": f"{TMPDIR}/cache", "MPLCONFIGDIR": f"{TMPDIR}/matplotlib"}
        # When it runs as root, tar tries to restore the owners of files. That would fail, because
        # other users don't exist in the sandbox.
        if os.geteuid() == 0:
            env["TAR_OPTIONS"] = "--no-same-owner"
        return env

    def _in_place_of(self, folder: str, python: str) -> list[str]:
        """Return what the job's PATH has for a folder on the peer's, which may be nothing."""
        # The wrapper scripts ("shims") of a version manager such as pyenv don't work in the
        # sandbox, so the interpreter's folder takes their place.
        if visible.is_shims(folder):
            return [os.path.dirname(python)]
        if (real := self._personal.get(folder)) is None:
            return [folder]
        # The owner may have shared the folder, or a single program in it.
        if any(
            mount.kind in SHOWN and (is_within(real, mount.path) or is_within(mount.path, real))
            for mount in self._mounts
        ):
            return [real]
        # Shell code must still find a Python.
        return [os.path.dirname(python)] if shutil.which("python3", path=real) else []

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
        home_links: Mapping[str, str] | None = None,
        unanswered: Sequence[str] = (),
        allows_setgid: bool = False,
    ) -> Iterator[Command]:
        """Yield the command that runs `argv` in a new sandbox. Start it inside the `with` block.

        `folder` is visible read-only, and its subfolder `private` receives whatever the program
        writes to /tmp and the home folder. `readable` and `writable` list further paths to show.
        `programs` are shown together with their libraries. Unlike `readable`, both `programs` and
        `protected` stay read-only even inside a writable shared folder.

        - If `temporary` is given, TMPDIR is a link to it, and its parent is also mounted at
          `overlays.UPPER`. There, the job reaches its working files without the overlay file
          systems that cover them, as it must to move a file into or out of an overlay. `GIT`
          is then a link too.
        - A `pid_max` other than 0 limits the number of process ids (see `launcher.py`).
        - `home_links` maps names in the home folder to the targets of symbolic links. A link is
          left out if the sandbox shows anything at or below its path.
        - `unanswered` lists the paths of the unanswered shares. Each is mounted once it answers.
        - `allows_setgid` lets the program set the setgid bit in a file's mode even if a share is
          writable. That is normally refused, as others could run the file with the peer's group.

        Raises OSError if the private folders can't be created.
        """
        etc_files = self._accounts | ({} if network else visible.hosts())
        # A generated /etc/hosts replaces the machine's.
        mounts = [
            each for each in self._mounts if each.path != "/etc/hosts" or "hosts" not in etc_files
        ]
        mounts += self._private_mounts(folder, etc_files)
        network_files = visible.NETWORK if network else ()
        mounts += show([folder, *protected, *network_files])
        mounts += show(
            dict.fromkeys(path for program in programs for path in visible.program(program))
        )
        gpu_devices = visible.matching(visible.GPU_DEVICES) if gpu else []
        mounts += show(visible.matching(visible.GPU_FILES) if gpu_devices else ())
        if temporary is not None:
            mounts.append(Mount(TMPDIR, Kind.LINK, str(temporary)))
            mounts.append(Mount(GIT, Kind.LINK, str(folder / "git")))
            mounts.append(Mount(overlays.UPPER, Kind.WRITABLE, str(temporary.parent)))
        mounts += [*show(readable, Kind.READABLE), *show(writable, Kind.WRITABLE)]
        # The links in the home folder come last, because they give way to all other mounts.
        _add_home_links(mounts, home_links or {})
        layout = plan_mounts(mounts, unanswered)
        # A job that runs as root owns the devices, so the launcher must mount them read-only.
        devices = [*visible.DEVICES, *gpu_devices] if os.geteuid() == 0 else []
        seccomp_fd = anonymous_file("seccomp")
        try:
            refuses_setgid = self.has_writable_shares and not allows_setgid
            program = seccomp.program(os.uname().machine, refuses_setgid, bool(gpu_devices))
            os.pwrite(seccomp_fd, program, 0)
            options = _options(layout, seccomp_fd, network, gpu_devices)
            sandbox_info = self._describe(layout, network, unanswered)
            # `mount_guard.py` copies the machine's later mounts into the sandbox, and `plan` tells
            # it which rights they get. Each entry is a letter and a path, such as "r/usr" for
            # read-only. `layout.guarded` has the entries for the sandbox's own mounts.
            plan = [*layout.guarded, *(mount_guard.SHARE + share.path for share in self.shares)]
            launcher = _launcher(plan, pid_max, devices)
            yield Command(
                [*launcher, self._bwrap, *options, "--", *argv], (seccomp_fd,), sandbox_info
            )
        finally:
            os.close(seccomp_fd)

    def _describe(
        self, layout: MountPlan, network: bool, unanswered: Sequence[str]
    ) -> wire.SandboxInfo:
        """Describe the layout to the job's processes.

        Files in the `private` folders (such as /tmp and the home) count as output, so TMPDIR is not
        listed. `layout.mounted` are the other mounts inside those folders. `facades` are the
        folders that lack their real contents, because they are hidden or exist only as the parents
        of mounts.
        """
        private = tuple(path for path in layout.private if path != TMPDIR)
        facades = tuple(path for path in layout.facades if not path.startswith(("/dev", "/sys")))
        warnings = job_warnings(self.shares, unanswered)
        # The random value is the sandbox's id, which tells it apart from all others.
        return wire.SandboxInfo(
            facades, private, network, layout.mounted, os.urandom(8).hex(), warnings
        )

    def read_only(self, writable: Paths) -> list[str]:
        """Return a command prefix that confines a trusted program which reads untrusted data.

        The program can read the machine's whole file system and use the network, but can write only
        to `writable`.
        """
        paths = [*map(os.path.realpath, writable)]
        binds = [word for path in paths for word in ("--bind", path, path)]
        # `plan` is as in `command`. `OTHER` marks a mount that doesn't show the machine's own
        # folder.
        plan = [
            f"{mount_guard.READ_ONLY}/",
            f"{mount_guard.OTHER}/dev",
            f"{mount_guard.OTHER}/proc",
        ]
        plan += [mount_guard.WRITABLE + path for path in paths]
        system = "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc", "--remount-ro", "/proc"
        return [*_launcher(plan), self._bwrap, *ISOLATION, "--share-net", *system, *binds, "--"]

    def _private_mounts(self, folder: Path, etc_files: dict[str, str]) -> Iterator[Mount]:
        """Yield mounts for new temporary and home folders, startup files and files in /etc.

        `etc_files` maps the name of each file in /etc to its content.
        """
        (folder / "private").mkdir(parents=True, exist_ok=True)
        private_root = Path(tempfile.mkdtemp(dir=folder / "private"))
        for number, path in enumerate((TMPDIR, *visible.TEMPORARY, os.path.expanduser("~"))):
            (private_root / str(number)).mkdir()
            # The job sees the new, empty folder at `path`.
            yield from resolve(path, Kind.PRIVATE, str(private_root / str(number)))
        (startup := private_root / "startup").mkdir()
        for path in visible.STARTUP_FILES:
            (startup / os.path.basename(path)).touch()
        yield Mount(STARTUP, Kind.WRITABLE, str(startup))
        for name, text in etc_files.items():
            (private_root / name).write_bytes(os.fsencode(text))
            yield Mount(f"/etc/{name}", Kind.READ_ONLY, str(private_root / name))


def _add_home_links(mounts: list[Mount], home_links: Mapping[str, str]) -> None:
    """Add these links, and those to the shells' startup files, unless a mount is in the way."""
    home = os.path.realpath(os.path.expanduser("~"))
    links = dict(home_links)
    for path in visible.STARTUP_FILES:
        links[path.removeprefix("~/")] = f"{STARTUP}/{os.path.basename(path)}"
    for name, target in links.items():
        link = os.path.join(home, name)
        if not any(_is_in_the_way(mount, link) for mount in mounts):
            mounts.append(Mount(link, Kind.LINK, target))


def _options(
    layout: MountPlan, seccomp_fd: int, network: bool, gpu_devices: list[str]
) -> list[str]:
    """Return bubblewrap's options."""
    options = [*ISOLATION]
    if network:
        options.append("--share-net")
    options += ["--seccomp", str(seccomp_fd), "--chdir", "/"]
    options += [
        *_dev_options(gpu_devices),
        *_proc_options(bool(gpu_devices)),
        *layout.options,
        "--remount-ro",
        "/dev",
    ]
    return options


def _is_in_the_way(mount: Mount, link: str) -> bool:
    """Return True if a mount lies at or below the path of a new link, or is a link above it."""
    return is_within(mount.path, link) or (mount.kind is Kind.LINK and is_within(link, mount.path))


def _launcher(plan: list[str], pid_max: int = 0, devices: Sequence[str] = ()) -> list[str]:
    """Return the command prefix that runs `launcher.py`, which then starts bubblewrap."""
    numbers = str(os.getpid()), str(pid_max)
    return [sys.executable, "-I", "-S", str(LAUNCHER), *numbers, *devices, *plan, "--"]


def _dev_options(gpu_devices: list[str]) -> Iterator[str]:
    size = int(physical_bytes() * SHARED_MEMORY_SHARE)
    yield from ("--dev", "/dev", "--size", str(size), "--tmpfs", "/dev/shm")
    for device in gpu_devices:
        yield from ("--dev-bind", device, device)


def _proc_options(has_gpus: bool) -> Iterator[str]:
    """Yield the options that mount /proc read-only.

    It must be read-only because root can change kernel settings there without any capability.
    """
    # Hide process 1, which is bubblewrap. Its link /proc/1/exe leads to the bubblewrap executable
    # on the machine's own writable mount, so a job could otherwise use the link to change that
    # file.
    yield from ("--proc", "/proc", "--tmpfs", "/proc/1", "--remount-ro", "/proc/1")
    for path in (f"/proc/{name}" for name in os.listdir("/proc") if not name.isdigit()):
        mode = os.lstat(path).st_mode
        # Mask the list of kernel keys, and the files that the job could read only by being root.
        if path == "/proc/keys" or (
            os.geteuid() == 0 and stat.S_ISREG(mode) and not mode & stat.S_IROTH
        ):
            yield from ("--ro-bind", os.devnull, path)
        elif has_gpus and not stat.S_ISLNK(mode):
            yield from ("--ro-bind", path, path)
    # CUDA must write its threads' names to /proc, so with GPUs /proc can't be read-only as a whole.
    # In that case, the loop above has protected the entries one by one, and has left the processes'
    # own folders writable.
    if not has_gpus:
        yield from ("--remount-ro", "/proc")
