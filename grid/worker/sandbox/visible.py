"""Lists the files of this machine that a sandboxed job may see.

A job needs the installed software and a few system settings. It runs under the peer's user id,
which may be root, so file permissions can't keep it out of other files. This module is therefore an
allowlist: `sandbox.py` mounts the paths that are listed here, and no other part of the machine.
"""

from __future__ import annotations

import contextlib
import fnmatch
import functools
import glob
import grp
import json
import os
import pwd
import re
import urllib.parse
from collections.abc import Iterable, Iterator
from typing import Final

from grid.platform import mount_table
from grid.platform.processes import loaded_libraries
from grid.worker.sandbox.mount_guard import is_within
from grid.worker.sandbox.mounts import Kind, resolve

# fmt: off
SYSTEM: Final = (
    "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/nix/store", "/gnu/store",
    "/var/cache/fontconfig", "/var/lib/texmf", "/var/lib/ghostscript", "/sys/devices/system/cpu",
    "/sys/devices/system/node", "/sys/kernel/mm/transparent_hugepage",
)
SETTINGS: Final = (
    "alternatives", "ld.so.cache", "ld-musl-*", "localtime", "timezone", "locale.alias",
    "os-release", "machine-id", "hosts", "nsswitch.conf", "services", "protocols", "mime.types",
    "fonts", "java*", "R", "texmf", "ImageMagick*", "matplotlibrc", "ghostscript", "libreoffice",
    "octave*", "openmpi", "OpenCL", "crypto-policies", "hostname", "debian_version", "nccl.conf",
)
"""Patterns for the names of the files and folders in /etc that a job may read."""
CERTIFICATES: Final = (
    "/etc/ssl/certs", "/etc/ssl/cert.pem", "/etc/ssl/ca-bundle.pem", "/etc/ssl/openssl.cnf",
    "/etc/pki/tls/certs", "/etc/pki/tls/cert.pem", "/etc/pki/tls/openssl.cnf", "/etc/pki/ca-trust",
    "/etc/ca-certificates/extracted", "/var/lib/ca-certificates",
)
STARTUP_FILES: Final = (
    "/etc/profile", "/etc/bashrc", "/etc/bash.bashrc", "/etc/profile.d/modules.sh",
    "/etc/profile.d/lmod.sh", "~/.bashrc", "~/.bash_profile", "~/.profile",
)
"""The shell's startup files that scripts often source. A missing one would end a script under
`set -e`, and the real ones may hold secrets, so a job finds empty files there.
"""
# fmt: on
NETWORK: Final = "/etc/resolv.conf", "/etc/host.conf", "/etc/gai.conf"
HIDDEN: Final = ("/usr/local/etc",)
DEVICES: Final = "/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty"
"""The devices that bubblewrap's `--dev` option provides."""
GPU_TAG: Final = "gpu"
"""The prefix of the tags with which machines offer GPUs and jobs ask for them."""
GPU_DEVICES: Final = (
    *("/dev/nvidia*", "/dev/dri/renderD*", "/dev/kfd", "/dev/dxg"),
    # These are the devices of NVIDIA's Jetson boards.
    *("/dev/nvmap", "/dev/nvgpu", "/dev/nvhost-*"),
)
GPU_FILES: Final = (
    "/sys/bus",
    "/sys/class",
    "/sys/dev",
    "/sys/devices",
    "/sys/module",
    "/opt/rocm*",
    "/opt/cuda*",
    "/opt/amdgpu",
)
TEMPORARY: Final = "/tmp", "/var/tmp"
INSTALLED: Final = (
    "lib",
    "lib64",
    "libexec",
    "include",
    "share",
    "ssl/cacert.pem",
    "ssl/cert.pem",
    "pyvenv.cfg",
)
"""A job may see these paths next to a `bin` folder. The parent of `bin` is not made visible as a
whole, because it may also hold credentials, as ~/.cargo does.
"""
PREFIXES_MAX: Final = 32
"""A folder on PATH may hold symbolic links into other software installations. At most this many of
those installations are made visible. Each one adds a few milliseconds to the start of a sandbox.
"""
_HOMES: Final = re.compile(r"(/root|/mnt/[a-z]|.*/(home|homes|Users))(/|\Z)")
"""Matches the paths in the usual places of homes, and on the drives of Windows under WSL2."""


def asks_for_gpu(tags: Iterable[str]) -> bool:
    """Return True if one of these tags of a job or a call asks for a GPU."""
    return any(tag.startswith(GPU_TAG) for tag in tags)


def system() -> list[str]:
    """Return the operating system's paths that a job may see. Some of them may not exist."""
    names = os.listdir("/etc")
    return [
        *SYSTEM,
        *CERTIFICATES,
        *(f"/etc/{name}" for pattern in SETTINGS for name in fnmatch.filter(names, pattern)),
    ]


def matching(patterns: Iterable[str]) -> list[str]:
    """Return the paths that any of the patterns match."""
    return sorted(path for pattern in patterns for path in glob.glob(pattern))


def is_personal(folder: str) -> bool:
    """Return True if a folder is or contains a place for private data, such as the home folder.

    Such a folder is never made visible to jobs automatically. Only the machine's owner can make it
    visible, with `--share`.
    """
    real = os.path.realpath(folder)
    private = "~", "~/.local/share", "~/.config", "/etc", "/run", *TEMPORARY
    return any(is_within(os.path.realpath(os.path.expanduser(each)), real) for each in private)


def is_in_a_home(path: str) -> bool:
    """Return True if an absolute path lies in anybody's home or on a drive of Windows.

    That includes a path which only passes through a link there.
    """
    homes = [os.path.realpath(os.path.expanduser("~")), *_windows_drives()]
    # The list of all accounts may be huge or incomplete, so we look up only the path's owner.
    with contextlib.suppress(OSError, KeyError):
        homes.append(os.path.realpath(pwd.getpwuid(os.stat(path).st_uid).pw_dir))
    return any(
        _HOMES.match(step.path) or any(is_within(step.path, home) for home in homes if home != "/")
        for step in resolve(path, Kind.READ_ONLY)
    )


@functools.cache
def _windows_drives() -> list[str]:
    """Return the folders at which WSL2 has mounted drives, which need not be below /mnt."""
    return [each.path for each in mount_table.read() if "aname=drvfs" in ",".join(each.options)]


def program(path: str) -> Iterator[str]:
    """Yield the paths that a program needs in order to run, including its installation."""
    yield path
    for each in (path, os.path.realpath(path)):
        yield from _installation(os.path.dirname(each))
    prefix = os.path.dirname(os.path.dirname(os.path.realpath(path)))
    # Python's standard library may be a symbolic link to another place.
    yield from matching([f"{glob.escape(prefix)}/lib/python3*"])


def is_shims(folder: str) -> bool:
    """Return True if a folder on PATH holds the wrapper scripts of a version manager such as pyenv.

    The wrappers work only if the whole manager is visible, and the sandbox doesn't show the whole
    manager. Such folders are therefore left out.
    """
    return os.path.basename(folder) == "shims"


def personal_on_path() -> list[str]:
    """Return the folders on this process's PATH that only trusted jobs see without `--share`."""
    folders = filter(os.path.isabs, os.get_exec_path())
    return [folder for folder in folders if is_in_a_home(folder) and not is_shims(folder)]


def on_path(is_trusted: bool) -> Iterator[str]:
    """Yield the paths that the programs on this process's PATH need in order to run.

    A job that the machine doesn't trust gets nothing in a home, and nothing that a folder in a home
    has links to.
    """

    def is_allowed(path: str) -> bool:
        return is_trusted or not is_in_a_home(path)

    folders = [os.path.normpath(folder) for folder in os.get_exec_path() if os.path.isabs(folder)]
    folders = [
        folder for folder in dict.fromkeys(folders) if not is_shims(folder) and is_allowed(folder)
    ]
    # A program may be a link into another installation, such as ~/bin/tool to /opt/tool/bin/tool.
    # Collect the folders to which such links lead, but don't scan system folders such as /usr/bin.
    target_folders: dict[str, None] = {}
    for folder in folders:
        if os.path.dirname(folder) not in ("/", "/usr"):
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                targets = (
                    os.path.join(folder, os.readlink(entry))
                    for entry in entries
                    if entry.is_symlink()
                )
                target_folders.update(
                    (os.path.dirname(os.path.normpath(target)), None) for target in targets
                )
    installations = [
        each
        for each in target_folders
        if each not in folders and (each.endswith("/bin") or each.startswith("/opt/"))
    ]
    for folder in (*folders, *filter(is_allowed, installations[:PREFIXES_MAX])):
        yield from filter(is_allowed, _installation(folder))


def libraries(folders: Iterable[str]) -> Iterator[str]:
    """Yield the paths that the dynamic loader needs for these folders of LD_LIBRARY_PATH.

    If a folder may hold private data, only the libraries in it are shown. Otherwise the whole
    folder is shown. A symbolic link may point to a library outside the folder. That library is
    shown only if this process has loaded it. This rule is meant to show just enough for the job's
    Python to start: this process runs Python too, so it has loaded the libraries that Python needs.
    """
    for folder in folders:
        library_files = matching([f"{glob.escape(folder)}/*.so", f"{glob.escape(folder)}/*.so.*"])
        if is_personal(folder):
            yield from filter(os.path.isfile, library_files)
        else:
            loaded = set(loaded_libraries())
            yield folder
            yield from (
                path
                for path in library_files
                if os.path.islink(path) and os.path.realpath(path) in loaded
            )


def _installation(folder: str) -> Iterator[str]:
    """Yield a folder of programs and, if it is called `bin`, the related folders next to it."""
    if not os.path.isdir(folder) or is_personal(folder):
        return
    yield folder
    prefix, name = os.path.split(folder)
    if name == "bin" and is_personal(prefix):
        yield os.path.join(prefix, "lib")
    elif name == "bin":
        yield from (os.path.join(prefix, part) for part in INSTALLED)


def editable(sites: Iterable[str]) -> Iterator[str]:
    """Yield the source folders of the editable installs in these site-packages folders."""
    for record in matching(f"{glob.escape(site)}/*.dist-info/direct_url.json" for site in sites):
        with contextlib.suppress(OSError, ValueError, LookupError), open(record, "rb") as file:
            origin = json.load(file)
            if origin["dir_info"]["editable"]:
                yield urllib.parse.unquote(urllib.parse.urlsplit(origin["url"]).path)


def hosts() -> dict[str, str]:
    """Return {"hosts": text} for an /etc/hosts that includes this machine's name.

    A job without network access needs this entry, because it can't ask a name server. Return {} if
    the machine's real /etc/hosts already lists the name.
    """
    name = os.uname().nodename
    text = ""
    with contextlib.suppress(OSError), open("/etc/hosts", "rb") as file:
        text = os.fsdecode(file.read())
    return (
        {} if name in re.sub("#.*", "", text).split() else {"hosts": f"{text}\n127.0.1.1 {name}\n"}
    )


def accounts() -> dict[str, str]:
    """Return the contents of a minimal /etc/passwd and /etc/group for the current user.

    The real files are not enough, because they don't list users who are managed through LDAP.
    """
    uid = os.geteuid()
    gid = os.getegid()
    user = group = "grid"
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(uid).pw_name
        group = grp.getgrgid(gid).gr_name
    return {
        "passwd": (
            f"{user}:x:{uid}:{gid}::{os.path.expanduser('~')}:/bin/sh\n"
            "nobody:x:65534:65534::/:/bin/false\n"
        ),
        "group": f"{group}:x:{gid}:\nnogroup:x:65534:\n",
    }
