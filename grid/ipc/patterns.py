"""Names a job's input files, and finds the files that a glob pattern matches.

The command line uses this module when it packs a job, and the job's processes use it to look up
inputs. A job's inputs are listed in its manifest, a JSON list of [name, size, blob, offset, ...].
`blob` is the hash under which the input's content is stored. Names in the manifest must be relative
and free of "..", so `manifest_name` encodes paths that are absolute or contain "..". The path
before encoding is called the plain name:

    plain name   data/a.csv   /data/a    ../../a
    manifest     data/a.csv   @/data/a   @up2/a

The constants are names and limits on which the command line and the job's processes must agree. A
*batch job* runs a list of commands instead of a Python script. A job with `--in-place` works
directly in a folder that the machines share, instead of in a copy.
"""

from __future__ import annotations

import functools
import os
import posixpath
import re
from collections.abc import Callable, Container, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import TypeAlias

PACK_BYTES = 1 << 20
"""Small input files are combined into stored files of at most this size. A stored file is the unit
of download. A worker that reads a small input therefore downloads at most this many bytes of other
inputs with it. An input above this size is stored by itself.
"""
SMALL_INPUTS_BYTES_MAX = 64 << 20
"""Inputs up to this total go to every machine. Larger ones go only where they are kept or read."""
STDLIB = "{stdlib}"
"""A token that stands for the folder of Python's standard library. It begins a pattern."""
MODELS = "@/.models/"
"""The beginning of the names of models' files in a manifest (see `grid.worker.model_cache`)."""
COMMAND_FILES = "@/files/"
"""In a batch job, the names of the files that belong to single commands begin like this."""
SLURM_SCRIPTS = "@/script/"
"""In a job with `--in-place`, the name of the copy of a Slurm script begins like this."""
PEER_HOME = frozenset({"identity", "machine.json"})
"""The file names by which a peer's home is recognised (see `grid.peer.home`). That folder holds a
secret key, so it is never sent as an input.
"""
RECOVERY_KEY = "gridkey1"
"""The first line of a key file from `grid keys export`. Such a file is never sent as an input."""
SECRET_PATH = re.compile(
    r"(^|/)\.(ssh|aws|azure|gnupg|kube|docker|secrets?|config/(gcloud|gh|rclone))(/|\Z)"
    r"|(^|/)(id_(rsa|dsa|ecdsa|ed25519)(_sk)?"
    r"|[^/]*\.(key|p12|pfx|jks|keystore|keytab|kdbx|env|tfstate)"
    r"|(([^/]*[-_.])?(credentials?|secrets?|api[-_]?keys?)|client_secret[^./]*|token|passwords?)"
    r"(\.(json|ya?ml|toml|ini|cfg|conf|txt|csv|pickle))?|[._]?netrc|kubeconfig|kaggle\.json"
    r"|\.(env[^/]*|flaskenv|renviron|npmrc|yarnrc[^/]*|pypirc|condarc|pgpass|my\.cnf|s3cfg|boto)"
    r"|\.[^/]*(passw(or)?d|pass|token|secret|credential|key|auth|history)s?([-_.][^/]*)?)\Z",
    re.IGNORECASE,
)
"""Matches the paths under which keys and credentials are usually stored."""
ZARR_METADATA = frozenset({".zarray", ".zattrs", ".zgroup", ".zmetadata"})
"""The only dotfiles that are sent without being named. A Zarr store is unreadable without them."""
REMOVED_INPUTS = ".grid/removed-inputs"
"""This file of a batch job's folder lists the own files that its commands have removed."""
PROGRAMS = ".grid/programs.json"
"""The file in a tarball that describes a job's programs (see `grid.worker.child.programs`)."""
RECEIPTS = ".grid/receipts"
"""This file of a shell's folder counts the transfers that it has had (see `cli.history`)."""
MARKER_PREFIX = ".grid-"
"""A job with `--in-place` has a hidden subfolder, its *marker*, whose name begins like this."""
RECORDS = "commands"
"""The marker's subfolder that records finished commands (see `grid.api.commands.records`)."""
UNNAMED = "/*"
"""A path with this ending stands for the names in a folder that are listed only as hashes."""
MARKS = ".grid.unsent"
"""This folder of the job's records what it has done to unsent files (see
`grid.api.folders.unsent_list`). Each removed path is a folder in it that holds `REMOVAL_MARK`.
"""
REMOVAL_MARK = ".removed"
GONE_MARK = ".gone"
"""This mark stands beside `REMOVAL_MARK` for a folder that the job has not made again at once."""
_INSTALLED = frozenset({"site-packages", "dist-packages"})
"""The folders inside the standard library's folder that hold third-party packages."""


def marker_name(job: str) -> str:
    """Return the name of a job's marker (see `grid.worker.in_place`), given the job's id in hex."""
    return MARKER_PREFIX + job[:16]


def manifest_name(name: str) -> str:
    """Encode a path as a relative name without "..". `plain_name` reverses this.

    For example, "/data/a" becomes "@/data/a", and "../../a" becomes "@up2/a".
    """
    if name.startswith("/"):
        return "@" + name
    normal_name = posixpath.normpath(name)
    if not normal_name.startswith(".."):
        return normal_name
    parts = normal_name.split("/")
    ups = parts.count("..")
    return "/".join([f"@up{ups}", *parts[ups:]]) if ups else normal_name


def plain_name(name: str) -> str:
    """Return the path, as the user would write it, for a name from the manifest."""
    if name.startswith("@/"):
        return name[1:]
    match = re.match(r"@up(\d{1,4})/", name)
    if match:
        return "../" * int(match[1]) + name[match.end() :]
    return name


def matcher(pattern: str, whole: bool = False) -> Callable[[str], bool]:
    """Return a function that tests whether a plain name matches `pattern`.

    Unless `whole` is true, a name also matches if one of its parent folders does.
    """
    text = pattern if pattern.startswith("/") else posixpath.normpath(pattern)
    if text == ".":
        return lambda name: not name.startswith(("/", "../"))
    # The shell accepts "[^a]" for "any character but a", whereas `fnmatch` knows only "[!a]".
    parts = text.replace("[^", "[!").split("/")
    return lambda name: _fits(name.split("/"), parts, whole)


def _fits(names: Sequence[str], parts: Sequence[str], whole: bool) -> bool:
    """Return whether the components of a path, `names`, match those of a pattern, `parts`."""
    if not parts:
        # The pattern is used up. Any remaining names lie below a folder that has matched.
        return not (whole and names)
    if parts[0] == "**":
        # An empty component is the root of an absolute path, which `**` must not cross.
        return "" not in names and any(
            _fits(names[start:], parts[1:], whole) for start in range(len(names))
        )
    return bool(names) and fnmatchcase(names[0], parts[0]) and _fits(names[1:], parts[1:], whole)


def has_magic(text: str) -> bool:
    """Return whether `text` contains a wildcard."""
    return any(char in text for char in "*?[")


def split(pattern: str) -> tuple[str, str]:
    """Split a pattern into the folder before the first wildcard, and the rest."""
    parts = pattern.split("/")
    count = next((at for at, part in enumerate(parts) if has_magic(part)), len(parts))
    folder = "/".join(parts[:count])
    if count and not folder:
        folder = "/"
    return folder, "/".join(parts[count:])


def upwards(path: str) -> Iterator[str]:
    """Yield a path and the folders above it. For example, "a/b" gives "a/b" and "a".

    Use this instead of a loop that waits for "/" or "". The parent of "//" is "//" again, and such
    a path survives `abspath`, so the loop would never end for the tail of a URL.
    """
    while path:
        yield path
        parent = posixpath.dirname(path)
        path = "" if parent == path else parent


def is_hidden(path: str, is_file: bool) -> bool:
    """Return whether `path` is a dotfile or in a dot folder, which is sent only if it is named.

    `is_file` says whether the path leads to a regular file. Only that can be Zarr's metadata.
    """
    parts = path.split("/")
    if is_file and parts[-1] in ZARR_METADATA:
        parts.pop()
    return any(part.startswith(".") and part not in (".", "..") for part in parts)


def is_peer_home(folder: str | os.PathLike[str]) -> bool:
    """Return whether the folder is a peer's home."""
    return all(os.path.exists(f"{folder}/{name}") for name in PEER_HOME)


Skipped: TypeAlias = Callable[[str, str], None]
"""A callback that receives the relative path of each entry that `walk` skips, and the reason."""


def _is_ordinary(name: str, entry: os.DirEntry[str]) -> bool:
    is_dotted = entry.name.startswith(".") and is_hidden(entry.name, os.path.isfile(entry))
    return not is_dotted and entry.name != "__pycache__"


def walk(
    folder: str,
    skipped: Skipped | None = None,
    without: Container[str] = (),
    admits: Callable[[str, os.DirEntry[str]], bool] = _is_ordinary,
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the relative path and the directory entry of each regular file below `folder`.

    Symbolic links are followed, unless they lead back to a parent folder. The names in `without`
    are left out silently, as are the entries that `admits` rejects, given their relative paths. By
    default, those are hidden files (see `is_hidden`) and `__pycache__`. Anything else that is left
    out is reported to `skipped`.
    """
    skip = skipped or (lambda path, reason: None)
    # Each entry has a folder's path, its relative path, and the inodes of it and its ancestors.
    stack: list[tuple[str, str, frozenset[tuple[int, int]]]] = [(folder, "", _inode_set(folder))]
    while stack:
        path, prefix, ancestor_inodes = stack.pop()
        try:
            with os.scandir(path) as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
        except OSError as error:
            skip(prefix, error.strerror or "it can't be read")
            continue
        if {entry.name for entry in entries} >= PEER_HOME:
            skip(prefix or path, "it is a peer's home folder, which holds a secret key")
            continue
        for entry in entries:
            if entry.name in without or not admits(prefix + entry.name, entry):
                continue
            try:
                if entry.is_dir():
                    inode = _inode_set(entry.path)
                    if inode and inode <= ancestor_inodes:
                        skip(prefix + entry.name, "the link leads back to a parent folder")
                    else:
                        stack.append(
                            (entry.path, f"{prefix}{entry.name}/", ancestor_inodes | inode)
                        )
                elif entry.is_file():
                    yield prefix + entry.name, entry
                else:
                    skip(prefix + entry.name, "not a regular file")
            except OSError as error:
                skip(prefix + entry.name, error.strerror or "it can't be read")


def _inode_set(folder: str) -> frozenset[tuple[int, int]]:
    """Return a set with one pair, the folder's (device, inode), or an empty set on an error."""
    try:
        stat = os.stat(folder)
    except OSError:
        return frozenset()
    return frozenset({(stat.st_dev, stat.st_ino)})


@functools.cache
def library_folder() -> str:
    """Return the folder of Python's standard library on this machine."""
    import sysconfig

    return sysconfig.get_path("stdlib")


def library(pattern: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the name and directory entry of each standard library file that `pattern` matches.

    The pattern starts with `STDLIB`. Third-party packages in that folder are left out.
    """
    matches = matcher(pattern)
    for relative, entry in walk(library_folder(), without=_INSTALLED):
        if matches(f"{STDLIB}/{relative}"):
            yield f"{STDLIB}/{relative}", entry


def unfinished_folder(job: str) -> str:
    """Return the folder of a job's output for the files of programs that the grid has ended."""
    return f"grid-{job[:8]}/unfinished/"


TMPDIR_RESULTS = "grid-outside/grid-tmp"
"""The folder of a job's output that has the results from its `$TMPDIR`."""
TEMPORARY_FOLDER = ".tmp"
"""The name, among the folders of a sandbox's processes, of the folder for temporary files."""


def command_folder(position: int) -> str:
    """Return the name that a worker's folder has while it runs this resumable command."""
    return f"command-{position}"
