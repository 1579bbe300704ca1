"""Files that are packed without being asked for: those that the script's modules and arguments
name.

Rules this file keeps:

- only what lies below the script's folder or the working folder, behind links, too; no dotfile,
  nothing of a peer's home;
- a folder goes whole or not at all: one that is half there would give results that are half right.
"""

from __future__ import annotations

import glob
import itertools
import math
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from grid.ipc import patterns
from grid.packing.path_literals import ANYWHERE, ROOTED, SHELL_VARIABLE, UNKNOWN, WORDS

FILES_MAX = 20_000
"""More files than these would take seconds to unpack on each peer."""
LOOKED_AT_MAX = 200_000
"""Files below one folder that are looked at for a pattern, which takes a second or two."""
SHOWN_MAX = 5
SMALL_BYTES = 1_000_000
"""A single file smaller than this is named without its size."""
WORDS_MAX = 20_000
"""Words looked at in a command or a file that may mention other files."""
SETTINGS = (".cfg", ".conf", ".ini", ".json", ".toml", ".yaml", ".yml")
"""Suffixes of files in which any word may name a file; elsewhere it has to look like a path."""
TEXT_BYTES_MAX = 1 << 18
SYSTEMS = ("/dev", "/proc", "/sys")
"""Folders in which nothing is kept."""
BESIDE = re.compile(r"\$(?:\w+|\{[^{}/]*\}|\([^()]*\))/")
"""How shell scripts and makefiles begin paths of files in their own folder."""
SUFFIXED = re.compile(r"\.\w{1,10}\Z")


@dataclass
class Group:
    """Files that are packed together or not at all."""

    path: str
    """Absolute, or a pattern."""
    label: str
    files: dict[str, int] | None
    """Absolute path → bytes. None: there are too many."""
    instead: Group | None = None
    """What to pack if this is too much."""
    is_input: bool = False
    """The files are read through `grid.files` alone."""
    is_listed: bool = False
    """The script lists these files: without them its result would be wrong."""

    @property
    def size(self) -> float:
        """Bytes."""
        return float("inf") if self.files is None else sum(self.files.values())


@dataclass
class FileCollector:
    """Finds the files that strings in sources lead to. See `references.Finder`."""

    cwd: Path
    script: Path
    groups: dict[str, Group] = field(default_factory=dict)
    """By absolute path or pattern."""
    folders: dict[Path, None] = field(default_factory=dict)
    """Folders that will exist on each peer, whatever is packed of them."""
    outside: dict[str, None] = field(default_factory=dict)
    """Paths and patterns that lead out of both folders, and that the user did not ask to send."""
    links: dict[str, None] = field(default_factory=dict)
    """Symbolic links that lead out of both folders, with something named behind them."""
    variables: dict[str, None] = field(default_factory=dict)
    """Environment variables that modules and scripts may read, or how their names begin."""
    elsewhere: dict[str, None] = field(default_factory=dict)
    """Folders with absolute paths that modules write to or look for."""
    hidden: dict[str, None] = field(default_factory=dict)
    """Existing files that are not packed because their names begin with a dot."""
    asked: list[Path] = field(default_factory=list)
    """Paths outside of both folders in the script's arguments."""
    _known: dict[tuple[str, str], dict[str, int] | None] = field(default_factory=dict)
    _listings: dict[str, list[tuple[str, str, int]] | None] = field(default_factory=dict)

    def leads(self, text: str, near: Path) -> bool:
        """Return whether the text leads to an existing file or folder."""
        return bool(self._search(text, near))

    def take(self, text: str, near: Path, is_input: bool = False) -> bool:
        """Pack what the text leads to; return whether that is anything."""
        found = self._search(text, near)
        for path in found:
            group = self._add(path, is_input)
            group.is_input &= is_input
            group.is_listed |= text.startswith(ROOTED) and patterns.has_magic(text)
        if not found:
            for path in self._places(text, near):
                self._note_link(fixed(path))
                if self._is_outside(fixed(path)):
                    self.outside[fixed(path)] = None
                elif self._matches_above(path):
                    self.outside[path] = None
            self._take_folder(os.path.dirname(text), near)
            if _is_hidden(text.lstrip(ROOTED)):
                self.hidden.update(
                    dict.fromkeys(path for path in self._places(text, near) if os.path.isfile(path))
                )
        return bool(found)

    def _add(self, path: str, is_input: bool = False) -> Group:
        group = self.groups.get(path)
        if group is None:
            group = self.groups[path] = self._group(path, is_input)
            self._read(path)
        return group

    def _read(self, path: str) -> None:
        """Pack what a packed configuration, list of files or shell script mentions."""
        if (
            path.endswith(".py")
            or not os.path.isfile(path)
            or os.path.getsize(path) > TEXT_BYTES_MAX
        ):
            return  # `references` reads Python, with more care
        text = Path(path).read_text("utf-8", "replace")
        if "\0" in text:
            return
        self.variables.update(dict.fromkeys(SHELL_VARIABLE.findall(text)))
        for word in [*dict.fromkeys(WORDS.split(BESIDE.sub(" ", text)))][:WORDS_MAX]:
            is_name = path.endswith(SETTINGS) or "." in word or "/" in word
            if len(word) > 1 and is_name and self._search(word, Path(path).parent):
                self.take(word, Path(path).parent)

    def take_folder(self, text: str, near: Path) -> bool:
        """Have this folder exist on each peer if it exists here; return whether it does."""
        path = os.path.expanduser(fixed(text))
        if (
            text.startswith(("/", "~"))
            and not path.startswith(SYSTEMS)
            and os.access(path, os.W_OK)
        ):
            self.elsewhere[fixed(text)] = None
        return self._take_folder(text, near)

    def _take_folder(self, text: str, near: Path) -> bool:
        for path in self._places(fixed(text), near):
            if os.path.isdir(path) and self._allowed(path):
                self.folders[Path(path)] = None
                return True
        return False

    def take_argument(self, text: str) -> None:
        """Pack what a command-line argument leads to, wherever it lies: the user named it."""
        for word in dict.fromkeys((text, text.partition("=")[2])):
            path = os.path.normpath(os.path.join(self.cwd, word))
            if not word or os.path.isabs(word) or _is_hidden(word) or not os.path.exists(path):
                self.take(word, self.cwd)
                continue
            self.asked.append(Path(path))
            if os.path.isdir(path):
                self._add(f"{path}/**").is_listed |= self._is_above(path)
            else:
                self._add(path)

    # ---- finding ----

    def _places(self, text: str, near: Path) -> list[str]:
        if text.startswith(ROOTED):
            return [os.path.normpath(text[1:])]
        if (
            text.startswith(("/", "~"))
            or "\n" in text
            or len(text) > os.pathconf("/", "PC_PATH_MAX")
        ):
            return []
        return [
            os.path.normpath(os.path.join(folder, text))
            for folder in dict.fromkeys((self.cwd, near, self.script.parent))
        ]

    def _search(self, text: str, near: Path) -> list[str]:
        """Return the absolute paths and patterns that a text leads to."""
        if not any(map(str.isalnum, text)):
            return []  # "*" is more often a bullet than a pattern
        for path in self._places(text, near):
            if self._is_there(path, text.startswith(ROOTED)):
                return [path]
        words = WORDS.split(text) if not text.startswith(ROOTED) else []
        if not 1 < len(words) <= WORDS_MAX:
            return []
        return [
            path
            for word in words
            if "." in word.strip(".") or "/" in word
            for path in self._search(word, near)[:1]
        ]

    def _is_there(self, path: str, is_path: bool) -> bool:
        head = fixed(path)
        if not os.path.exists(head) or not self._allowed(head):
            return False
        if head == path:
            return not self._is_above(path)
        if not os.path.isdir(head):
            return False
        rest = os.path.relpath(path, head)
        if not self._is_above(head):
            return True
        if UNKNOWN in rest:  # a file name has to be told from any other composed string
            known = rest if rest.startswith(ANYWHERE) else rest.split("/")[0]
            if (
                not known.strip(UNKNOWN + "*./")
                or not (is_path or SUFFIXED.search(rest))
                or rest.endswith(".py")
            ):
                return False
        return self._matching(head, rest) != {}

    def _is_outside(self, path: str) -> bool:
        within = any(
            Path(path).is_relative_to(folder)
            for folder in (self.cwd, self.script.parent, *self.asked)
        )
        return not within and not self._is_above(path) and os.path.exists(path)

    def _note_link(self, path: str) -> None:
        for folder in (self.cwd, self.script.parent) if os.path.exists(path) else ():
            for step in reversed((Path(path), *Path(path).parents)):
                if (
                    folder in step.parents
                    and step.is_symlink()
                    and not step.resolve().is_relative_to(folder.resolve())
                ):
                    if not _is_hidden(os.path.relpath(path, folder)) and not self._allowed(path):
                        self.links[str(step)] = None
                    return

    def _matches_above(self, path: str) -> bool:
        """Return whether a pattern such as ../*.csv finds anything in a folder above both."""
        folder, pattern = os.path.split(path)
        if not patterns.has_magic(pattern) or not self._is_above(folder) or self._allowed(folder):
            return False
        return any(
            self._is_outside(os.path.join(folder, name))
            for name in glob.iglob(pattern, root_dir=folder)
        )

    def _is_above(self, path: str) -> bool:
        """Return whether the path is the working folder, the script's, or above one of them."""
        return any(folder.is_relative_to(path) for folder in (self.cwd, self.script.parent))

    def _allowed(self, path: str) -> bool:
        for folder in (self.cwd, self.script.parent, *self.asked):
            if Path(path).is_relative_to(folder):
                behind = os.path.realpath(path)
                home = os.path.realpath(folder)
                if _is_hidden(os.path.relpath(path, folder)) or not Path(behind).is_relative_to(
                    home
                ):
                    return False
                if not os.access(path, os.R_OK):
                    return False
                return not _is_hidden(os.path.relpath(behind, home)) and not _is_secret(
                    behind, home
                )
        return False

    # ---- measuring ----

    def _group(self, path: str, is_input: bool) -> Group:
        label = os.path.relpath(path.removesuffix("**"), self.cwd).replace(
            UNKNOWN, "*"
        ) + "/" * path.endswith("/**")
        head = fixed(path)
        if head != path:
            exact = Group(
                path, label, self._matching(head, os.path.relpath(path, head)), None, is_input
            )
            if self._is_above(head):
                return exact
            return Group(
                head,
                os.path.relpath(head, self.cwd) + "/",
                self._matching(head, "**"),
                exact,
                is_input,
            )
        if os.path.isdir(path):
            return Group(path, label + "/", self._matching(path, "**"), None, is_input)
        return Group(
            path,
            label,
            {path: os.stat(path).st_size} if os.path.isfile(path) else {},
            None,
            is_input,
        )

    def _matching(self, folder: str, pattern: str) -> dict[str, int] | None:
        """Return the files that match, or whose folder does; None when they are too many."""
        key = folder, pattern.replace(UNKNOWN, "*")
        if key not in self._known:
            self._known[key] = self._measure(*key)
        return self._known[key]

    def _measure(self, folder: str, pattern: str) -> dict[str, int] | None:
        found: dict[str, int] = {}
        if "**" in pattern:
            listed = self._listed(folder)
            if listed is None:
                return None
            matches = patterns.matcher(pattern)
            matching: Iterable[tuple[str, int]] = (
                (path, size) for relative, path, size in listed if matches(relative)
            )
        else:
            matching = _matching(folder, pattern)
        for looked_at, (path, size) in enumerate(matching):
            if self._allowed(path):
                found[path] = size
            else:
                self._note_link(path)
            if len(found) > FILES_MAX or looked_at > LOOKED_AT_MAX:
                return None
        return found

    def _listed(self, folder: str) -> list[tuple[str, str, int]] | None:
        """Return relative path, path and size of all files below a folder; None when they are too
        many.

        Virtual environments are left out. The folder is walked once for all patterns.
        """
        if folder not in self._listings:
            entries = itertools.islice(patterns.walk(folder), LOOKED_AT_MAX + 1)
            listed = [(relative, entry.path, entry.stat().st_size) for relative, entry in entries]
            environments = tuple(
                path.removesuffix("pyvenv.cfg")
                for _, path, _ in listed
                if path.endswith("/pyvenv.cfg")
            )
            kept = (
                [row for row in listed if not row[1].startswith(environments)]
                if environments
                else listed
            )
            self._listings[folder] = kept if len(listed) <= LOOKED_AT_MAX else None
        return self._listings[folder]

    # ---- choosing ----

    def choose(self, room: int, known: Iterable[str]) -> tuple[list[str], list[Group], list[Group]]:
        """Return the files that fit into `room`, smallest groups first, and the groups taken and
        left out.

        known: files that are packed anyway.
        """
        taken: dict[str, None] = dict.fromkeys(known)
        chosen: list[str] = []
        went: list[Group] = []
        stayed: list[Group] = []
        waiting = sorted(
            self.groups.values(),
            key=lambda group: (len(group.files or ()) != 1, group.size, group.label),
        )
        for group in waiting:
            pick: Group | None = group
            while pick is not None:
                new = [path for path in pick.files or () if path not in taken]
                size = sum(os.path.getsize(path) for path in new)
                if pick.files is not None and size <= room and len(chosen) + len(new) <= FILES_MAX:
                    went += [pick] if new else []
                    room -= size
                    taken.update(dict.fromkeys(new))
                    chosen += new
                    break
                pick = pick.instead
            else:
                stayed.append(group)
        return chosen, went, stayed


def _matching(folder: str, pattern: str) -> Iterator[tuple[str, int]]:
    """Yield path and size of files that match a pattern without "**", or whose folder does."""
    for name in glob.iglob(pattern, root_dir=folder):
        path = os.path.join(folder, name)
        if os.path.isfile(path):
            yield path, os.path.getsize(path)
        elif (
            os.path.isdir(path)
            and os.path.basename(path) != "__pycache__"
            and not os.path.exists(f"{path}/pyvenv.cfg")
        ):
            yield from ((entry.path, entry.stat().st_size) for _, entry in patterns.walk(path))


def listed(groups: Sequence[Group]) -> str:
    """Return the groups' names for people, folders with their size."""
    shown = []
    for group in groups[:SHOWN_MAX]:
        count = len(group.files) if group.files is not None else FILES_MAX
        if group.files is None:
            shown.append(f"{group.label} (more than {FILES_MAX} files)")
        elif count == 1 and not group.label.endswith("/"):
            shown.append(
                group.label if group.size < SMALL_BYTES else f"{group.label} ({_size(group.size)})"
            )
        else:
            shown.append(f"{group.label} ({count} file{'s' * (count != 1)}, {_size(group.size)})")
    more = len(groups) - SHOWN_MAX
    return ", ".join(shown) + (f" and {more} more" if more > 0 else "")


def fixed(path: str) -> str:
    """Return the path up to its first unknown part or pattern, unless a file has that name."""
    if UNKNOWN not in path and not patterns.has_magic(path):
        return path
    if UNKNOWN not in path and os.path.lexists(path.lstrip(ROOTED)):
        return path
    fixed = []
    for part in path.split("/"):
        if UNKNOWN in part or patterns.has_magic(part):
            break
        fixed.append(part)
    return "/".join(fixed) or ("/" if path.startswith("/") else ".")


def _is_hidden(relative: str) -> bool:
    return any(part.startswith(".") and part not in (".", "..") for part in relative.split("/"))


def _is_secret(path: str, home: str) -> bool:
    """Return whether the path lies in a peer's home, which holds its secret key."""
    folder = Path(path)
    while folder != Path(home).parent:
        if all((folder / name).exists() for name in patterns.PEER_HOME):
            return True
        folder = folder.parent
    return False


def _size(size: float) -> str:
    return f"{size / 1e6:.1f} MB" if size >= 1e6 else f"{math.ceil(size / 1e3)} kB"
