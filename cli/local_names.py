"""Chooses names for downloaded files that the destination's file system accepts and keeps apart.

For example, a job on Linux may write both `TP53.txt` and `Tp53.txt`. On a disk that ignores case,
the second would overwrite the first, so it gets a name such as `Tp53~1f0c9a2b77.txt`.

A disk may ignore case, Unicode normalization or trailing dots, and may refuse characters or long
names. The rules vary even between folders, so we ask the disk in a *trial*: a folder's names are
first created as empty files in a temporary folder. A file or folder gets a substitute name in two
cases:

- It can't be created in the trial. Either the disk refuses the name, or takes it for one that was
  created before. Above, `Tp53.txt` fails because `TP53.txt` is there.
- Its name leads to an entry of the real folder that is spelled differently. If the user has
  `tp53.txt`, the path `TP53.txt` exists although the folder's listing lacks that name.

A substitute contains a hash of the original name. A repeated download therefore replaces its
earlier copy, as it replaces any file of exactly the same name.

A few disks list a name in another spelling than it was created with, such as in lower case. Our own
`TP53.txt` would then look like the user's `tp53.txt` to the next download. The hidden file `RECORD`
in the folder therefore keeps the original spelling of such names.
"""

from __future__ import annotations

import errno
import functools
import os
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from blake3 import blake3

from cli.destination import STAGING_PREFIX, lies_within, written_whole
from cli.display.console import console
from cli.display.text import clean, listed

RECORD: Final = f"{STAGING_PREFIX}names"
"""The names in this file are separated by "/", which no name can contain."""
TRIAL_PREFIX: Final = f"{STAGING_PREFIX}trial-"
NAME_BYTES_MAX: Final = 255
SAMPLES: Final = "nul", "NUL", "é", "e\u0301", '<>:"\\|?*\n😀\udcff .', "x" * NAME_BYTES_MAX
"""A disk that stores all of these as they are has Linux's rules, so it is spared further trials."""
SUBSTITUTES_MAX: Final = 10
"""The number of substitutes that are tried for one name."""
PARTS: Final = re.compile(r"(.*?)((?:\.\w{1,8}){0,2})\Z", re.ASCII | re.DOTALL)
"""Splits a name into its stem and an extension that every disk accepts, such as `.tar.gz`."""
STEM_CHARS_MAX: Final = 50
"""The length to which a substitute's stem is cut. A character takes up to four bytes."""


class LocalNames:
    """The names of one download into the folder `into`, which need not exist."""

    def __init__(self, into: str | Path) -> None:
        self._into = os.path.realpath(into)
        self._changes: list[str] = []
        self.renamed: dict[str, str] = {}
        """The substitute names, by the real path that the original name would have had."""
        self._records: dict[str, set[str]] = {}
        """By folder, the names that the disk lists in another spelling. They go into `RECORD`."""
        self._needs_trial = functools.cache(_needs_trial)

    def choose(self, names: list[str]) -> list[str]:
        """Return the relative path at which to write each of `names`. Raises OSError."""
        existing = self._into
        while not os.path.isdir(existing):
            existing = os.path.dirname(existing)
        changed = self._choose_below(self._into, names, existing)
        return [changed.get(name, name) for name in names]

    def link_target(self, link: str, target: str) -> str:
        """Return the `target` of the symbolic link at `link`, with the substitute names in it."""
        folder = os.path.dirname(link)
        parts = list[str]()
        for part in Path(target).parts:
            real = os.path.realpath(os.path.join(folder, *parts))
            parts.append(self.renamed.get(os.path.join(real, part), part))
        return str(Path(*parts))

    def finish(self) -> None:
        """Record and report the names. Call this after writing, even if that has failed."""
        for folder, names in self._records.items():
            with suppress(OSError), written_whole(Path(folder, RECORD)) as record:
                record.write(os.fsencode("/".join(names)))
        if self._changes:
            console.warn(
                "this disk refuses some names, or can't tell them from others that differ only in "
                f"case or spelling. To keep every file, they are changed: {listed(self._changes)}"
            )

    def _choose_below(self, folder: str, names: list[str], host: str) -> dict[str, str]:
        """Return the new path for each of the paths `names` in `folder` that must change.

        Each call handles one level. For "a/b.txt", it tries the name "a" in `folder`, and a
        recursive call tries "b.txt" in `folder/a`.

        `host` is the folder in which the trial takes place. It is the nearest existing one, since
        `folder` may not exist yet, and a new folder inherits its parent's rules.
        """
        # The names come from other machines, and unsafe ones are refused only later. `folder` may
        # thus lie outside the destination, through ".." or a link. No trial may write there.
        if os.path.isdir(folder) and lies_within(os.path.realpath(folder), self._into):
            host = folder
        # `entries` has the first component of each path, and `subfolders` maps it to the
        # remainders.
        entries = set()
        subfolders: dict[str, list[str]] = {}
        for name in names:
            entry, _, subpath = name.partition("/")
            if entry not in ("", ".", "..") and "\0" not in entry:
                entries.add(entry)
            if subpath:
                subfolders.setdefault(entry, []).append(subpath)
        new_paths = {}
        # Even a disk with Linux's rules refuses a name that is too long.
        if self._needs_trial(host) or any(len(_bytes(each)) > NAME_BYTES_MAX for each in entries):
            with _trial_folder(host) as trial:
                new_paths = self._try_names(folder, entries, trial)
        for entry, subpaths in subfolders.items():
            local_entry = new_paths.get(entry, entry)
            # The name of a table's partition, such as gene=TP53, is part of its data.
            is_partition = "=" in entry and any(each.endswith(".parquet") for each in subpaths)
            if is_partition and local_entry != entry:
                why = "this disk refuses that partition, or ignores its case. Use another disk"
                raise OSError(errno.EINVAL, why, os.path.relpath(f"{folder}/{entry}", self._into))
            new_subpaths = self._choose_below(os.path.join(folder, local_entry), subpaths, host)
            # If the subfolder itself was renamed, every path below it changes.
            for subpath in new_subpaths if local_entry == entry else subpaths:
                new_paths[f"{entry}/{subpath}"] = (
                    f"{local_entry}/{new_subpaths.get(subpath, subpath)}"
                )
        return new_paths

    def _try_names(self, folder: str, entries: set[str], trial: str) -> dict[str, str]:
        """Try out `entries` in the empty folder `trial`, and return the substitutes they need.

        `folder` is their real place, and is only read. `trial` gets a file for each name that is
        taken, so the disk itself rejects any later name that it considers the same.
        """
        # The entries of `folder`, as the disk spells them.
        existing_names = set()
        # The entries that earlier downloads have noted in `RECORD`, as those spelled them.
        recorded_names = set()
        # The names, original or substitute, that this download will write.
        claimed_names = set()
        with suppress(OSError):
            existing_names = set(os.listdir(folder))
            # Recorded names enter the trial first, to block their other spellings. Otherwise a new
            # `tp53.txt` would match the listing exactly, and overwrite the earlier `TP53.txt`.
            for name in os.fsdecode(Path(folder, RECORD).read_bytes()).split("/"):
                if os.path.lexists(f"{folder}/{name}") and _create(trial, name):
                    recorded_names.add(name)

        def take(name: str) -> bool:
            """Claim `name` for this download. Return False if it is refused or collides."""
            # A name that exists without being listed leads to an entry with another spelling.
            is_free = name in existing_names or not os.path.lexists(f"{folder}/{name}")
            # A recorded name is ours to replace, and is in the trial already. For any other,
            # `_create` both tests the name and reserves it.
            if name not in claimed_names and (
                name in recorded_names or (is_free and _create(trial, name))
            ):
                claimed_names.add(name)
                return True
            return False

        substitutes = {}
        # The inner list claims all original names before the loop begins, so that no substitute
        # displaces one. Each name that failed then claims its first available substitute.
        for name in [name for name in sorted(entries) if not take(name)]:
            shown_path = os.path.relpath(f"{folder}/{name}", self._into)
            substitutes[name] = next(filter(take, _substitutes(name)), "")
            if not substitutes[name]:
                raise OSError(
                    errno.EINVAL,
                    "the disk is full, or accepts no name for it. Make room, or use another disk",
                    shown_path,
                )
            self.renamed[os.path.join(os.path.realpath(folder), name)] = substitutes[name]
            self._changes.append(clean(f"{shown_path} to {substitutes[name]}"))
        # A claimed name that the trial's listing lacks is listed in another spelling.
        respelled = claimed_names.difference(os.listdir(trial))
        if respelled and lies_within(os.path.realpath(folder), self._into):
            self._records[folder] = recorded_names | respelled
        return substitutes


def _trial_folder(host: str) -> TemporaryDirectory[str]:
    """Return a new folder for a trial, and delete those that killed commands have left."""
    for path in Path(host).glob(f"{TRIAL_PREFIX}*"):
        try:
            os.kill(int(path.name.removeprefix(TRIAL_PREFIX).partition("-")[0]), 0)
        except ProcessLookupError:
            shutil.rmtree(path, ignore_errors=True)
        except (OSError, ValueError, OverflowError):
            continue
    return TemporaryDirectory(prefix=f"{TRIAL_PREFIX}{os.getpid()}-", dir=host)


def _needs_trial(folder: str) -> bool:
    """Return whether `folder` can be written to, and has other rules for names than Linux."""
    with suppress(OSError), _trial_folder(folder) as trial:
        for name in SAMPLES:
            _create(trial, name)
        return set(os.listdir(trial)) != set(SAMPLES)
    return False


def _create(folder: str, name: str) -> bool:
    """Create an empty file. Return False if the name is refused or in use."""
    with suppress(OSError, ValueError), open(f"{folder}/{name}", "xb", buffering=0):
        return True
    return False


def _substitutes(name: str) -> Iterable[str]:
    """Yield names such as `Tp53~1f0c9a2b77.txt`. Only the first keeps letters beyond ASCII."""
    stem, extension = PARTS.findall(name)[0]
    for attempt in range(SUBSTITUTES_MAX):
        stem = re.sub(r"[^\w-]", "_", stem[:STEM_CHARS_MAX], flags=re.ASCII if attempt else 0)
        yield f"{stem}~{blake3(_bytes(name)).hexdigest(5, seek=attempt)}{extension}"


def _bytes(name: str) -> bytes:
    return name.encode(errors="surrogatepass")
