"""Chooses the files that are sent with a job automatically, because the script mentions them.

During `grid submit`, `path_literals.py` extracts the strings in the source that may be paths.
`FileCollector` checks these strings, and the script's arguments, against the disk. It then chooses
as many of the matching files as fit into the job's tarball. For example, `open("data/a.csv")` sends
that file, and `glob("data/*.csv")` sends the folder `data`. If that folder is too large, only its
CSV files are sent.

The files that one string matches form a `Group`. The *base folders* are the script's folder, the
working folder, and the projects whose code is sent. Two rules apply:

- To protect the user's other files, a file is sent only if it lies below a base folder or a path
  in the script's arguments. The target of a symbolic link must lie there too. Dotfiles are not
  sent, except for Zarr's metadata. Nor is a peer's home, or what the `Gate` withholds.
- A path or pattern may match several files. Either all of them are sent, or none. A script that saw
  only half of them would silently give a wrong result.

The strings may contain markers from `path_literals`. `UNKNOWN` stands for any characters. A leading
`ROOTED` marks an absolute path that was built from `__file__` or the working folder.

A string passes through three steps, each of which has a section in `FileCollector`. Take
`f"data/{name}.csv"` in /p/job.py, with `?` for `UNKNOWN`:

1. Finding. `_search` turns the string into the absolute pattern /p/data/?.csv. Its *fixed prefix*,
   the part before the first component with a wildcard, is /p/data. That must exist and be sendable.
2. Measuring. `_build_group` lists the files with their sizes. The group is all of /p/data, and its
   fallback is /p/data/*.csv.
3. Choosing. When all strings have been taken, `choose` fills the tarball from the groups.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from grid.ipc import patterns
from grid.ipc.advice import contains
from grid.ipc.errors import PackError
from grid.ipc.patterns import is_hidden
from grid.ipc.phrases import command, first_few, format_size, plural
from grid.packing import file_servers, inputs
from grid.packing.credentials import Gate
from grid.packing.inputs import holds_home
from grid.packing.path_literals import ANYWHERE, ROOTED, UNKNOWN, WORDS
from grid.packing.terms import OrderedSet, Show, Sizes
from grid.platform.loader import LIBRARY_SUFFIX

FILES_MAX = 20_000
"""The most files that are sent automatically. More would take each machine seconds to unpack."""
LOOKED_AT_MAX = 200_000
"""The most files that are examined below one folder. Examining this many takes a second or two."""
SHOWN_MAX = 5
"""The maximum number of paths that one message to the user lists."""
SMALL_BYTES = 1_000_000
"""Messages omit the size of a single file that is smaller than this."""
WORDS_MAX = 20_000
"""The limit on the words in a shell command or text file that are tried as paths."""
SETTINGS = (".cfg", ".conf", ".ini", ".json", ".toml", ".yaml", ".yml")
"""The suffixes of configuration files, in which any word may be a file name. In other text files, a
word counts only if it contains a dot or a slash.
"""
MANIFESTS = ("/pyproject.toml", "/setup.cfg", "/tox.ini")
"""The files that describe how a project is built and tested."""
TEXT_BYTES_MAX = 1 << 18
"""The size of the largest text file that is searched for the names of further files."""
SYSTEMS = ("/dev", "/proc", "/sys")
"""Folders of the operating system that store no data."""
OWN_FOLDER_PREFIX = re.compile(r"\$(?:\w+|\{[^{}/]*\}|\([^()]*\))/")
"""Matches a prefix such as `$DIR/` or `$(dirname $0)/`, with which shell scripts and makefiles
refer to their own folder.
"""
NAME = re.compile(r"[\w.+-]+")
"""Matches a word, or one component of a path."""
SUFFIXED = re.compile(r"\.\w{1,10}\Z")
"""Matches a final extension such as ".csv", which makes a string look like a file name."""


@dataclass
class Group:
    """The files that one path or pattern matches. They are packed together or not at all."""

    path: str
    """The absolute path or pattern."""
    label: str
    """The path or pattern as it is shown to the user."""
    files: Sizes | None
    """Maps each file's absolute path to its size. It is None if there are too many files."""
    fallback: Group | None = None
    """A smaller group to pack if this one does not fit."""
    is_input: bool = False
    """True if the script reads these files only through `grid.files` or `grid.sql`. Those fetch on
    demand, so large files needn't be on each machine before its tasks start.
    """
    is_listed: bool = False
    """True if the script lists these files, as with `glob`. If they were not sent, the listing
    would be empty instead of failing, and the script would silently give a wrong result.
    """

    @property
    def size(self) -> float:
        """The total size in bytes, or infinity if there are too many files."""
        return float("inf") if self.files is None else sum(self.files.values())


@dataclass
class FileCollector:
    """Collects the files that strings refer to. It implements `path_literals.Finder`.

    A method's argument `near` is the folder of the file in which the string was found.
    """

    cwd: Path
    script: Path
    module: str = ""
    """The name that was given to `-m`, if `script` is the file of that module."""
    code_folders: dict[Path, None] = field(default_factory=dict)
    """The folders and projects from which the user's other code is imported."""
    groups: dict[str, Group] = field(default_factory=dict)
    """The candidates for packing, keyed by absolute path or pattern."""
    folders: dict[Path, None] = field(default_factory=dict)
    """Folders that are created on every machine, even if none of their files is packed."""
    outside: OrderedSet = field(default_factory=dict)
    """Mentioned paths and patterns that lie outside the base folders. They are not sent."""
    links: OrderedSet = field(default_factory=dict)
    """Symbolic links in mentioned paths that point outside the base folders. None is followed."""
    named: OrderedSet = field(default_factory=dict)
    """The mentioned paths that begin with / or ~, up to any wildcard. They are not sent."""
    withheld: list[str] = field(default_factory=list)
    """The files that have been left out because they may hold secrets."""
    hidden: OrderedSet = field(default_factory=dict)
    """Mentioned paths that exist, but that a leading dot keeps from being sent unasked."""
    words: set[str] = field(default_factory=set)
    """The words and the parts of paths in all text that was searched, to rank the unsent files."""
    argument_paths: list[Path] = field(default_factory=list)
    """Paths in the script's arguments. They may be sent even from outside the base folders."""
    gate: Gate = field(default_factory=Gate)
    """Holds back the files with secrets, however they are mentioned."""
    is_meant_to_lack: Callable[[str], bool] = lambda path: False
    """Says whether `--without` covers a file, which then stays here however it is mentioned."""
    is_command: bool = False
    """True if the code runs as a command, and not as the job's script."""
    show: Show = lambda text: None
    """Tells the user which step is under way."""
    _match_cache: dict[tuple[str, str], Sizes | None] = field(default_factory=dict)
    """The cached results of `_matching`, by (folder, pattern)."""
    _listings: dict[str, list[tuple[str, str, int]] | None] = field(default_factory=dict)
    """The cached results of `_files_below`, by folder."""
    _verdicts: dict[tuple[str, int], bool] = field(default_factory=dict)
    """The cached results of `_may_send`, by the path and the number of permitted folders."""

    @property
    def bases(self) -> tuple[Path, ...]:
        """The base folders. Files below them may be sent, but merely naming one sends nothing."""
        return (self.cwd, self.script.parent, *self.code_folders)

    @property
    def typed(self) -> str:
        """The script as it is given to `grid submit`, quoted for a shell."""
        return command("-m", self.module) if self.module else command(os.path.relpath(self.script))

    def shown(self, path: str | Path) -> str:
        """Return a path relative to the working folder, as messages show it."""
        return os.path.relpath(path, self.cwd)

    def exists_near(self, text: str, near: Path) -> bool:
        """Return whether `text` refers to an existing file or folder that may be sent."""
        return bool(self._search(text, near))

    def take(self, text: str, near: Path, is_input: bool = False) -> bool:
        """Add the files that `text` refers to as candidates, and return whether there are any.

        If there are none, record the reason, so that the user can be warned. `is_input` is true if
        the script passes `text` to `grid.files` or `grid.sql`.
        """
        self.words.update(NAME.findall(text))
        self.note_named(text)
        paths = self._search(text, near)
        for path in paths:
            group = self._add(path, is_input)
            # A single mention outside `grid.files` and `grid.sql` clears the flag.
            group.is_input &= is_input
            # `path_literals` passes a listing such as `os.listdir("data")` as a `ROOTED` pattern.
            # `has_magic` is true for text with glob wildcards.
            group.is_listed |= text.startswith(ROOTED) and patterns.has_magic(text)
        # Nothing can be sent. The cause may be a link out of the base folders, a location outside
        # them, or a leading dot. These are recorded in `links`, `outside` and `hidden`.
        if not paths:
            for path in self._candidate_paths(text, near):
                prefix = fixed_prefix(path)
                self._note_link(prefix)
                if self._is_outside(prefix):
                    self.outside[prefix] = None
                elif self._matches_above(path):
                    self.outside[path] = None
                if is_hidden(text.lstrip(ROOTED), is_file=True) and os.path.isfile(path):
                    self.hidden[path] = None
            # The text may name an output, such as "out/new.csv", whose folder the job will need.
            self._take_folder(os.path.dirname(text), near)
        return bool(paths)

    def take_file(self, text: str, near: Path) -> bool:
        """Do as `take` if `text` is the name of a file, and nothing for a folder or a pattern."""
        return self._is_file(text, near) and self.take(text, near)

    def note_named(self, text: str) -> None:
        """Record `text` if it is an absolute path, or one from the home folder."""
        if text.startswith(("/", "~/")) and "\n" not in text:
            self.named[fixed_prefix(text)] = None

    def _add(self, path: str, is_input: bool = False) -> Group:
        """Return the group for a path or pattern, and register it as a candidate if it is new."""
        group = self.groups.get(path)
        if group is None:
            group = self.groups[path] = self._build_group(path, is_input)
            # The file may mention further files, which leads back here. The group is registered
            # first, so that files which mention each other don't recurse forever.
            self._take_mentioned_files(path)
        return group

    def _take_mentioned_files(self, path: str) -> None:
        """If `path` is a small text file, such as a shell script, add the files it mentions."""
        # Python files are analysed more precisely by `path_literals`. A project's manifest names
        # its tests and its docs, and those name all the rest.
        if path.endswith(".py") or (
            path.endswith(MANIFESTS) and (self.module or self.code_folders)
        ):
            return
        text = text_of(path)
        self.words.update(NAME.findall(text))
        for word in [*dict.fromkeys(WORDS.split(OWN_FOLDER_PREFIX.sub(" ", text)))][:WORDS_MAX]:
            self.note_named(word)
            is_name = path.endswith(SETTINGS) or "." in word or "/" in word
            if len(word) > 1 and is_name and self._search(word, Path(path).parent):
                self.take(word, Path(path).parent)

    def take_folder(self, text: str, near: Path) -> bool:
        """Record the folder `text`, so that it is created on every machine.

        Return True if the folder exists on this machine and may be sent.
        """
        self.note_named(text)
        return self._take_folder(text, near)

    def take_removed(self, text: str, near: Path) -> bool:
        """Record a folder that the job removes with all its contents, as `take_folder` does.

        The grid sees a script remove even the files that it lacks, but not a command. So that the
        download removes them too, a command is sent them.
        """
        if self.is_command and not text.startswith(UNKNOWN):
            self.take(text, near)
        return self.take_folder(text, near)

    def _take_folder(self, text: str, near: Path) -> bool:
        for path in self._candidate_paths(fixed_prefix(text), near):
            if os.path.isdir(path) and self._may_send(path):
                self.folders[Path(path)] = None
                return True
        return False

    def take_argument(self, text: str) -> None:
        """Add the files that one of the script's arguments refers to.

        The user has typed the argument, so a relative path in it is accepted even if it leads
        outside the base folders. Raises PackError if it is the home folder or one above it.
        """
        # The path may be the whole argument, or the value in one such as `--data=a.csv`.
        for word in dict.fromkeys((text, text.partition("=")[2])):
            path = os.path.normpath(os.path.join(self.cwd, word))
            # An absolute or hidden path gets no exception. Like a pattern or a missing file, it is
            # treated as if it were a string in the source.
            is_absolute_or_hidden = os.path.isabs(word) or is_hidden(word, os.path.isfile(path))
            if not word or is_absolute_or_hidden or not os.path.exists(path):
                self.take(word, self.cwd)
                continue
            if holds_home(path) and not self.is_meant_to_lack(path):
                raise PackError(
                    f"the argument {word} names your home folder or one above it, "
                    "which is never sent whole",
                    "name a folder of the job's own, or else add "
                    f"{command('--without', word)} and a --file for each input",
                )
            self.argument_paths.append(Path(path))
            if os.path.isdir(path):
                # For an argument such as ".", the job has the folder even if its files are not
                # sent. The script would list it without an error, which is what `is_listed` means.
                self._add(f"{path}/**").is_listed |= self._contains_base(path)
            else:
                self._add(path)

    # ---- finding ----

    def _candidate_paths(self, text: str, near: Path) -> list[str]:
        """Return the absolute paths that `text` might refer to, in the order to try them.

        There are none for a literal absolute path, which is never sent automatically, or for text
        that has several lines or is too long for a path.
        """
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

    def _is_file(self, text: str, near: Path) -> bool:
        """Return whether the first existing path that `text` might refer to is a file."""
        existing = filter(os.path.exists, self._candidate_paths(text, near))
        return os.path.isfile(next(existing, ""))

    def _search(self, text: str, near: Path) -> list[str]:
        """Return the absolute paths and patterns that `text` refers to.

        If the whole text is not a path, it may be a shell command, so its words are tried. A
        command such as "bin/fit * conf.json" also passes for a pattern in bin/, so the files among
        a pattern's words count too.
        """
        if not any(map(str.isalnum, text)):
            # Text without a letter or digit is ignored. A lone "*", for example, is more often a
            # bullet in printed text than a glob pattern.
            return []
        for path in self._candidate_paths(text, near):
            if self._has_sendable_match(path, text.startswith(ROOTED)):
                words = [] if os.path.exists(path) else _path_words(text)
                files = [word for word in words if self._is_file(word, near)]
                return [path, *self._search_words(files, near)]
        # Code that loads a shared library often leaves the suffix to the loading function.
        for path in self._candidate_paths(text + LIBRARY_SUFFIX, near):
            if os.path.isfile(path) and self._may_send(path):
                return [path]
        return self._search_words(_path_words(text), near)

    def _search_words(self, words: Iterable[str], near: Path) -> list[str]:
        return [path for word in words for path in self._search(word, near)[:1]]

    def _has_sendable_match(self, path: str, is_known_path: bool) -> bool:
        """Return whether the absolute path or pattern refers to something that may be sent.

        `is_known_path` is true if the string is known to be a path, and is not just any text.
        """
        prefix = fixed_prefix(path)
        if not os.path.exists(prefix) or not self._may_send(prefix):
            return False
        # A listing of the home folder would send all of it, although no file was chosen.
        if holds_home(prefix) and not any(map(str.isalnum, path.removeprefix(prefix))):
            return False
        if prefix == path:
            # Naming a base folder must not send everything in it.
            return not self._contains_base(path)
        if not os.path.isdir(prefix):
            return False
        pattern = os.path.relpath(path, prefix)
        # A pattern in a subfolder sends that whole subfolder, so it needn't match any file. The
        # remaining tests are for patterns that start directly in a base folder.
        if not self._contains_base(prefix):
            return True
        # The unknown parts of an f-string act as wildcards, so almost any f-string would match some
        # file in a base folder. Such a string must therefore pass three tests. Its first component
        # has literal text, unlike in f"{a}/{b}.csv". (After `ANYWHERE`, the marker for "**", any
        # component will do.) It is known to be a path or has an extension, unlike f"run {n}". And
        # it does not name Python files. For example, f"run{n}.csv" passes.
        if UNKNOWN in pattern:
            deciding_part = pattern if pattern.startswith(ANYWHERE) else pattern.split("/")[0]
            if (
                not deciding_part.strip(UNKNOWN + "*./")
                or not (is_known_path or SUFFIXED.search(pattern))
                or pattern.endswith(".py")
            ):
                return False
        # None, which means too many files, counts as a match.
        return self._matching(prefix, pattern) != {}

    def _is_outside(self, path: str) -> bool:
        """Return whether `path` exists outside the base folders and the paths in the arguments.

        An ancestor of a base folder does not count.
        """
        within = any(contains(str(folder), path) for folder in (*self.bases, *self.argument_paths))
        return not within and not self._contains_base(path) and os.path.exists(path)

    def _note_link(self, path: str) -> None:
        """Record the symbolic link in `path`, if any, that prevents the path from being sent."""
        # Walk down from each base folder, and stop at the first link that leads out of it. The link
        # is not to blame if the path is hidden anyway.
        for folder in self.bases if os.path.exists(path) else ():
            for step in reversed((Path(path), *Path(path).parents)):
                if (
                    folder in step.parents
                    and step.is_symlink()
                    and not step.resolve().is_relative_to(folder.resolve())
                ):
                    if not _is_hidden_below(folder, path) and not self._may_send(path):
                        self.links[str(step)] = None
                    return

    def _matches_above(self, path: str) -> bool:
        """Return whether a pattern such as `../*.csv` matches files above the base folders."""
        folder, pattern = os.path.split(path)
        if (
            not patterns.has_magic(pattern)
            or not self._contains_base(folder)
            or self._may_send(folder)
        ):
            return False
        return any(
            self._is_outside(os.path.join(folder, name))
            for name in glob.iglob(pattern, root_dir=folder)
        )

    def _contains_base(self, path: str) -> bool:
        """Return whether `path` is a base folder or an ancestor of one."""
        return any(contains(path, str(folder)) for folder in self.bases)

    def _may_send(self, path: str) -> bool:
        """Return whether `path` is readable and may be sent.

        It must lie below a base folder or a path in the script's arguments, and must be neither
        hidden nor in a peer's home.
        """
        folders = (*self.bases, *self.argument_paths)
        if (key := (path, len(folders))) not in self._verdicts:
            self._verdicts[key] = self._is_allowed_below(folders, path)
        return self._verdicts[key]

    @staticmethod
    def _is_allowed_below(folders: Iterable[Path], path: str) -> bool:
        for folder in folders:
            if Path(path).is_relative_to(folder):
                target = os.path.realpath(path)
                base = os.path.realpath(folder)
                if _is_hidden_below(folder, path) or not Path(target).is_relative_to(base):
                    return False
                if not os.access(path, os.R_OK):
                    return False
                return not _is_hidden_below(base, target) and not _is_in_peer_home(target, base)
        return False

    # ---- measuring ----

    def _build_group(self, path: str, is_input: bool) -> Group:
        """Return the group for a path or pattern.

        For a pattern in a subfolder, the group is the whole subfolder, and its fallback holds only
        the matching files.
        """
        label = self.shown(path.removesuffix("**")).replace(UNKNOWN, "*")
        if path.endswith("/**"):
            label += "/"
        prefix = fixed_prefix(path)
        if prefix != path:
            matches_only = Group(
                path, label, self._matching(prefix, os.path.relpath(path, prefix)), None, is_input
            )
            if self._contains_base(prefix) or holds_home(prefix):
                return matches_only
            return Group(
                prefix,
                self.shown(prefix) + "/",
                self._matching(prefix, "**"),
                matches_only,
                is_input,
            )
        if os.path.isdir(path):
            return Group(path, label + "/", self._matching(path, "**"), is_input=is_input)
        is_sent = (
            os.path.isfile(path) and not self.is_meant_to_lack(path) and self.gate.admits(path)
        )
        files = {path: os.path.getsize(path)} if is_sent else {}
        return Group(path, label, files, is_input=is_input)

    def _matching(self, folder: str, pattern: str) -> Sizes | None:
        """Map each file that matches `pattern`, or lies in a matching folder, to its size.

        Return None if there are too many.
        """
        key = folder, pattern.replace(UNKNOWN, "*")
        if key not in self._match_cache:
            self._match_cache[key] = self._measure(*key)
        return self._match_cache[key]

    def _measure(self, folder: str, pattern: str) -> Sizes | None:
        """Compute the result of `_matching` from the disk."""
        sizes: Sizes = {}
        if "**" in pattern:
            listing = self._files_below(folder)
            if listing is None:
                return None
            matches = patterns.matcher(pattern)
            candidates: Iterable[tuple[str, int]] = (
                (path, size) for name, path, size in listing if pattern == "**" or matches(name)
            )
        else:
            candidates = _glob_files(folder, pattern)
        # `_may_send` is slow, so a readable file that is no link takes the verdict on its folder.
        for examined_count, (path, size) in enumerate(candidates):
            if self.is_meant_to_lack(path):
                continue
            is_readable_non_link = not os.path.islink(path) and os.access(path, os.R_OK)
            folder_of_file = path.rpartition("/")[0]
            if (is_readable_non_link and self._may_send(folder_of_file)) or self._may_send(path):
                sizes[path] = size
            else:
                self._note_link(path)
            if len(sizes) > FILES_MAX or examined_count > LOOKED_AT_MAX:
                return None
        return {path: size for path, size in sizes.items() if self.gate.admits(path)}

    def _files_below(self, folder: str) -> list[tuple[str, str, int]] | None:
        """Return the relative path, absolute path and size of every file below `folder`.

        Return None if there are too many. Virtual environments are omitted. The result is cached,
        so that all patterns share one scan.
        """
        if folder not in self._listings:
            entries = itertools.islice(patterns.walk(folder), LOOKED_AT_MAX + 1)
            listing = [(relative, entry.path, entry.stat().st_size) for relative, entry in entries]
            venv_folders = tuple(
                path.removesuffix("pyvenv.cfg")
                for _, path, _ in listing
                if path.endswith("/pyvenv.cfg")
            )
            without_venvs = [row for row in listing if not row[1].startswith(venv_folders)]
            self._listings[folder] = without_venvs if len(listing) <= LOOKED_AT_MAX else None
        return self._listings[folder]

    # ---- choosing ----

    def choose(self, room: int, known: Iterable[str]) -> tuple[list[str], list[Group], list[Group]]:
        """Choose the groups that fit into `room` bytes. Files that are named literally are tried
        first, then the other groups with a single file, and then the rest. Each kind is tried in
        order of increasing size.

        Return the chosen files, the included groups and the omitted groups. The files in `known`
        are packed anyway, so they don't count against `room`.
        """
        # This gains the `chosen` files. A folder is complete without its withheld ones.
        sent_paths = dict.fromkeys(known) | self.gate.withheld
        chosen: list[str] = []
        included: list[Group] = []
        omitted: list[Group] = []
        sorted_groups = sorted(
            self.groups.values(),
            key=lambda group: (
                group.path not in (group.files or ()),
                len(group.files or ()) != 1,
                group.size,
                group.label,
            ),
        )
        for group in sorted_groups:
            candidate: Group | None = group
            # Try the group and then its fallback. A group with too many files to list is not
            # reported as omitted if all of them are sent anyway, as with `--file`.
            while candidate is not None:
                if candidate.files is None and _is_covered(
                    candidate.path.replace(UNKNOWN, "*"), sent_paths
                ):
                    break
                # Groups may overlap, so each one pays only for the files that it adds.
                new_paths = [path for path in candidate.files or () if path not in sent_paths]
                size = sum(map(os.path.getsize, new_paths))
                if (
                    candidate.files is not None
                    and size <= room
                    and len(chosen) + len(new_paths) <= FILES_MAX
                ):
                    if new_paths:
                        included.append(candidate)
                    room -= size
                    sent_paths.update(dict.fromkeys(new_paths))
                    chosen += new_paths
                    break
                candidate = candidate.fallback
            else:
                # Neither the group nor its fallback fits.
                omitted.append(group)
        return chosen, included, omitted


def text_of(path: str, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Return the content of a small text file, or "" for any other path."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) <= bytes_max:
            text = Path(path).read_text("utf-8-sig", "surrogateescape")
            return "" if "\0" in text else text
    return ""


def _path_words(text: str) -> list[str]:
    """Return the words that may be paths, if the text has several words."""
    words = [] if text.startswith(ROOTED) else WORDS.split(text)
    if not 1 < len(words) <= WORDS_MAX:
        return []
    return [word for word in words if "." in word.strip(".") or "/" in word]


def _is_covered(pattern: str, sent: Collection[str]) -> bool:
    """Return whether all files of a folder or an absolute pattern are in `sent`."""
    # `all` stops at the first match that is not sent. If a pattern has no match, though, it would
    # walk the whole tree. So require first that the pattern matches some sent file.
    may_be_covered = os.path.isdir(pattern) or any(map(patterns.matcher(pattern), sent))
    return may_be_covered and all(path in sent for path in inputs.expand(pattern, Path("/"), []))


def _glob_files(folder: str, pattern: str) -> Iterator[tuple[str, int]]:
    """Yield the path and size of each file that matches `pattern` or lies in a matching folder.

    The pattern must not contain "**".
    """
    for name in glob.iglob(pattern, root_dir=folder, include_hidden=True):
        path = os.path.join(folder, name)
        is_file = os.path.isfile(path)
        if is_hidden(name, is_file):
            continue
        if is_file:
            yield path, os.path.getsize(path)
        elif (
            os.path.isdir(path)
            and os.path.basename(path) != "__pycache__"
            and not os.path.exists(f"{path}/pyvenv.cfg")
        ):
            yield from ((entry.path, entry.stat().st_size) for _, entry in patterns.walk(path))


def listed(groups: Sequence[Group]) -> str:
    """Describe the groups for the user, as in "a.csv, data/ (3 files, 1.2 MiB)"."""
    descriptions = []
    for group in groups:
        if group.files is None:
            descriptions.append(f"{group.label} (more than {FILES_MAX} files)")
        elif len(group.files) != 1 or group.label.endswith("/"):
            count = plural(len(group.files), "file")
            descriptions.append(f"{group.label} ({count}, {format_size(group.size)})")
        elif group.size < SMALL_BYTES:
            descriptions.append(group.label)
        else:
            descriptions.append(f"{group.label} ({format_size(group.size)})")
    return first_few(descriptions, SHOWN_MAX)


def _is_literal(path: str) -> bool:
    """Return whether a file has this name, although it looks like a pattern."""
    return (not os.path.isabs(path) or file_servers.answers(path)) and os.path.lexists(path)


def fixed_prefix(path: str) -> str:
    """Return the leading components of `path` that contain no wildcard and no unknown part.

    A file's name may literally contain wildcard characters. If `path` names such a file, return the
    whole path.
    """
    if UNKNOWN not in path and (not patterns.has_magic(path) or _is_literal(path.lstrip(ROOTED))):
        return path
    folder, _ = patterns.split(path.replace(UNKNOWN, "*"))
    return folder or "."


def _is_hidden_below(folder: str | Path, path: str) -> bool:
    return is_hidden(os.path.relpath(path, folder), os.path.isfile(path))


def _is_in_peer_home(path: str, base: str) -> bool:
    """Return whether the path lies in a peer's home, which holds its secret key."""
    folders = Path(path), *Path(path).parents
    return any(patterns.is_peer_home(each) for each in folders if each.is_relative_to(base))
