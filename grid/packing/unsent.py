"""Lists the files that stay on the user's machine, so that the job can tell when it misses one.

`grid submit` packs only some of the user's files into the job's tarball. A program may look for a
file that was not packed, list its folder, or append to it. On another machine it would find
nothing, and might silently compute a wrong result. Every job therefore carries a listing of the
unsent files (`grid.ipc.project_listing`), from which each machine makes placeholders. The listing
also has the order of each folder's entries.

It covers all that lies below the *base folders*: the working folder, the script's, those of the
user's other code, and the top of the project. It also covers the entries of any other folder that
the job has, except for the tarball's root. A link within the project goes into the tarball as one.
It leaves out `.git`, caches, virtual environments, peers' data folders (homes), the
logs and folders that earlier jobs have left, and what `--without` names.

What can have no placeholder becomes a *fact* (`grid.ipc.unsent_facts`), against which the job
checks Python's failed lookups. `named_paths.py` adds the facts about paths outside the job's
folder.

No name leaves a *personal* folder. That is the home folder or one above it, if the job has its
entries to list, with all below it except the project (the working folder and the script's). Each
fact there is replaced by its salted hash, which answers a lookup by name but no listing.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import stat
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import filterfalse, islice
from pathlib import Path
from typing import Final

from grid.ipc import advice, patterns, project_listing
from grid.ipc.patterns import has_magic, is_hidden, is_peer_home
from grid.ipc.project_listing import Unsent
from grid.ipc.unsent_facts import Claim, Fact, Shape
from grid.packing import credentials, downloads, named_paths, tarball, versions
from grid.packing.auto_files import FileCollector
from grid.packing.dotenvs import is_passed_on
from grid.packing.inputs import holds_home
from grid.packing.shared_links import SharedLinks
from grid.packing.tarball import FolderSnapshot
from grid.packing.terms import FileSpec, JobOptions
from grid.packing.versions import Versions
from grid.packing.without import Without

PLACEHOLDERS_MAX: Final = 120_000
"""The number of unsent files and folders that get placeholders. Each takes about 25 µs in each copy
of the job's folder. A folder for which no room is left is closed.
"""
INPUT_FOLDERS_MAX: Final = 1_000
"""The commands' own files get placeholders only if they lie in at most this many folders. Each of
those takes two of the machine's watches in every worker.
"""
NAMES_MAX: Final = 5_000
"""The number of facts, and of the names that are taken from a folder without placeholders."""
ORDERED_MAX: Final = 250_000
"""The number of sent files whose order is noted. The others are listed by name."""
ENTRIES_MAX: Final = 400_000
"""The scan also stops when it has read this many unsent names. A folder that proves too large to
list is read, but counts towards neither of the other limits.
"""
SALT_BYTES: Final = 16
OUTPUTS_BYTES_MAX: Final = 16 << 20
"""Earlier jobs' output is sent again up to this total, the smallest files first."""
GRID_OUTPUT: Final = re.compile(r"grid-([0-9a-f]{8}(-\d+)?|versions|outside)|slurm-[\d_]+\.out")
"""Matches the names of the folders and logs that the grid itself leaves beside the user's files."""
TOOLS_OWN: Final = re.compile(
    r"__pycache__|\.(git|hg|svn|jj|venv|[nt]ox|.*cache|ipynb_checkpoints|hypothesis|snakemake"
    r"|grid([-.].*)?|nfs\w+|DS_Store)"
)
"""Matches the names under which version control and other tools keep their state or caches."""
METADATA: Final = ".egg-info", ".dist-info"
"""Python reads such folders whenever it looks for plugins, so they get no placeholders."""


def _linked(paths: Iterable[str]) -> list[str]:
    """Return the files that are symbolic or hard links, or to which another of `paths` leads."""
    linked_paths: set[str] = set()
    # Maps (device, inode) to the first path that led to that file.
    first_paths: dict[tuple[int, int], str] = {}
    for path in paths:
        with contextlib.suppress(OSError):
            status = os.lstat(path)
            if stat.S_ISLNK(status.st_mode) or status.st_nlink > 1:
                linked_paths.add(path)
                status = os.stat(path)
            first = first_paths.setdefault((status.st_dev, status.st_ino), path)
            if first != path:
                linked_paths.update((first, path))
    return sorted(linked_paths)


class Scan:
    """A search for unsent names, whose cost is bounded apart from one look at each sent file.

    The constructor does the search. It has two results: `write` makes the list that the job
    carries, and `missing` feeds the summary that `grid submit` prints (`sent_line.py`).

    A folder is *present* if the job has it, and *absent* otherwise. All paths are absolute until
    `write` makes them relative to the tarball's root.
    """

    def __init__(
        self,
        snapshot: FolderSnapshot,
        bases: Sequence[Path],
        files: Iterable[str],
        options: JobOptions,
        *,
        folders: Iterable[str] = (),
        logs: str = "",
        links: SharedLinks,
        project: Path | None = None,
        outputs: Container[str] = (),
    ) -> None:
        """Scan the folders, beginning with those in which a job most likely looks.

        `snapshot` describes the tarball, and `bases` are the base folders, beginning with the
        working folder and the script's. `files` and `folders` are those that the job gets outside
        the tarball. The regular expression `logs` matches the job's own logs, which are ignored.
        `links` is offered each unsent link. `project` is the top of the project, except in a shell.
        `outputs` has the keys of the earlier results that are sent again (see `downloads.py`).
        """
        self.sent = {*map(str, snapshot.files), *files}
        self.missing: list[str] = []
        """The unsent files that were seen, including dotfiles. A path that ends with a slash is a
        folder which may hold more.
        """
        self._placeholders: dict[str, os.stat_result] = {}
        """The status of each file and folder that gets a placeholder."""
        self._inputs: dict[str, os.stat_result] = {}
        """The same for the files that only some of the commands get."""
        self._order: dict[str, list[str]] = {}
        """The names in each folder that the job may have, as the disk lists them."""
        self._ordered_count = 0
        self._snapshot = snapshot
        self._links = links
        self._options = options
        self._without = Without(options)
        self._listed: list[Fact] = []
        """The unsent paths without placeholders so far. Their names are absolute until `write`."""
        self._empty_folders: list[str] = []
        """The absent folders with nothing to list. `write` adds them to the tarball."""
        self._near_bases = {*map(str, bases)}
        self._bases = dict.fromkeys(map(str, filter(None, [*bases, project])))
        self._project = [*bases[:2], project]
        self._keeps_inner_links = project is not None
        self._inner_links: dict[str, os.DirEntry[str]] = {}
        """The unsent links that wait until it is known whether the job has their targets."""
        self._is_personal = functools.cache(self._lies_in_home)
        self._link_facts: list[Fact] = []
        self._sent_folders = _with_parents([*map(os.path.dirname, self.sent), *self._bases])
        """The base folders and the folders that hold a sent file, with all their parents."""
        self._job_folders = self._sent_folders | _with_parents(
            [*map(str, snapshot.folders), *folders]
        )
        """The present folders: `_sent_folders`, and those that are created empty for the job."""
        self._logs = re.compile(logs)
        self._absent_folders: deque[str] = deque()
        """The queue of absent folders that are still to be scanned."""
        self._hidden_folders: deque[str] = deque()
        """The same for hidden, linked and distant folders, which get the room that is left."""
        self._entries_read = 0
        """The number of unsent entries that have been read, which `ENTRIES_MAX` limits."""
        # All of the job's own files lie below `top`. It is also the tarball's root,
        # `snapshot.root`, except in a job with dependencies, whose root is "/".
        self._run(str(snapshot.top))
        if outputs:
            self._send_earlier_output(outputs)

    def add_inputs(self, paths: set[str]) -> None:
        """Give the files of single commands placeholders for the others, if all have room."""
        has_room = len(paths) + len(self._placeholders) <= PLACEHOLDERS_MAX
        if has_room and len({*map(os.path.dirname, paths)}) <= INPUT_FOLDERS_MAX:
            for path in filterfalse(self._without.covers, paths):
                with contextlib.suppress(OSError):
                    self._inputs[path] = os.stat(path)

    def write(self, staging: Path, collector: FileCollector, specs: list[FileSpec]) -> str:
        """Write the listing into `staging`, and return its path.

        The empty folders below the base folders are added to the snapshot instead of the list.
        `specs` are the job's `--file` options.
        """
        snapshot = self._snapshot
        snapshot.folders.update(map(Path, self._empty_folders))
        created = _with_parents([*self._empty_folders, *snapshot.links])
        facts: list[Fact] = []
        hashes: set[str] = set()
        salt = os.urandom(SALT_BYTES).hex()
        for found in self._found(created, collector):
            is_setting = found.claim is Claim.UNSENT and self._is_home_setting(found.name)
            name = os.path.relpath(found.name, snapshot.root)
            fact = found._replace(name=name, is_searched=found.is_searched or is_setting)
            if self.is_concealed(found.name):
                hashes.add(fact.hashed(salt))
            else:
                facts.append(fact)
        linked = (
            path for path in map(Path, _linked(self.sent)) if path.is_relative_to(snapshot.root)
        )
        facts += (
            Fact(snapshot.name(path), claim=Claim.LINKED) for path in islice(linked, NAMES_MAX)
        )
        facts += named_paths.facts(collector, snapshot.root, self._without, self.lacks)
        # A pattern that was sent whole can be answered even in a folder that is not listed in full.
        if hashes or any(fact.shape is Shape.CLOSED for fact in facts):
            facts += named_paths.complete_patterns(collector, snapshot.root, self.sent)
        wanted = (folder / spec for spec, folder in specs if has_magic(spec))
        facts += (Fact(os.path.relpath(path, snapshot.root), claim=Claim.ABSENT) for path in wanted)
        for path in created:
            self._placeholders.pop(path, None)
        folders = {self._name_of(folder): self._listing_of(folder) for folder in self._order}
        file = staging / "unsent.json"
        # The order of the scan would tell where each concealed name lies in the alphabet.
        ordered = sorted({*facts}) if hashes else dict.fromkeys(facts)
        file.write_bytes(project_listing.encode(ordered, folders, hashes, salt if hashes else ""))
        return str(file)

    def _found(self, created: set[str], collector: FileCollector) -> Iterator[Fact]:
        """Yield the scan's facts with absolute names. The job will have the paths `created`."""
        for fact in self._listed:
            if fact.shape is not Shape.ANY or fact.name not in created:
                yield fact
            if self.is_concealed(fact.name):
                yield fact._replace(name=os.path.dirname(fact.name), shape=Shape.HAS_HASHED)
            if os.path.isfile(fact.name) and not os.path.getsize(fact.name):
                yield Fact(fact.name, claim=Claim.EMPTY)
        for path in [*collector.withheld, *self._private_paths()]:
            if Path(path).is_relative_to(self._snapshot.root):
                yield Fact(path, claim=Claim.WITHHELD)
        yield from self._link_facts

    def stamps(self) -> Versions:
        """Return the stamps of the unsent files, by which a download finds them unchanged."""
        files = (each for each in self._placeholders.items() if not stat.S_ISDIR(each[1].st_mode))
        stamped = {path: versions.stamp_of(status) for path, status in files}
        return stamped | versions.stamps(path for path in self.missing if path not in stamped)

    def _name_of(self, folder: str) -> str:
        name = os.path.relpath(folder, self._snapshot.root)
        return "" if name == os.curdir else name

    def _listing_of(self, folder: str) -> dict[str, Unsent | None]:
        inside = os.path.join(folder, "")
        return {name: self._unsent(inside + name) for name in self._order[folder]}

    def _unsent(self, path: str) -> Unsent | None:
        if (status := self._placeholders.get(path) or self._inputs.get(path)) is None:
            return None
        if stat.S_ISDIR(status.st_mode):
            return Unsent(stat.S_IFDIR)
        return Unsent(status.st_mode, status.st_size, status.st_mtime_ns, path in self._inputs)

    @property
    def has_placeholders(self) -> bool:
        return bool(self._placeholders or self._inputs)

    @property
    def closed(self) -> list[str]:
        """The folders of the project that have unsent entries of which the job won't know.

        Those are the folders beyond the limit, the links that are not followed, and the home
        folder. Only Python's lookups in them are guarded.
        """
        closed = (
            each.name
            for each in self._listed
            if each.shape is Shape.CLOSED and not each.is_searched
        )
        folders = {
            path for path in closed if not (path.endswith(METADATA) or advice.is_secret_name(path))
        }
        folders.update(
            os.path.dirname(each.name) for each in self._listed if self.is_concealed(each.name)
        )
        inside = {each for each in folders if self._is_in_base_folder(each)}
        return sorted(each for each in inside if inside.isdisjoint(_with_parents([each]) - {each}))

    def is_concealed(self, path: str) -> bool:
        """Return True if `path` lies in a personal folder, and is no folder that the job has."""
        return path not in self._job_folders and self._is_personal(os.path.dirname(path))

    def _is_home_setting(self, path: str) -> bool:
        """Return True for the dotfiles of the home or above it, and all in such dot folders."""
        is_hidden_name = self.is_concealed(path) and self._is_hidden(path)
        return is_hidden_name and holds_home(path.partition("/.")[0])

    def _lies_in_home(self, folder: str) -> bool:
        """Return True if `folder` is personal. `_is_personal` caches the answers."""
        if holds_home(folder):
            return True
        # The tarball's root is not listed, so a job that ends below the home has nothing personal.
        parent = Path(folder).parent
        is_scanned = self._snapshot.top in parent.parents or str(parent) in self._bases
        return is_scanned and Path(folder) not in self._project and self._is_personal(str(parent))

    def _private_paths(self) -> Iterator[str]:
        """Yield the listed files that hold secrets, and the home folder if anything in it is
        listed.

        The files that are nearest to the job come first, and only those are opened.
        """
        named = [each.name for each in self._listed if each.shape is Shape.ANY]
        # Whoever sends one of the further files is stopped by `credentials.Gate` all the same.
        paths = [*islice(self._placeholders, NAMES_MAX), *named]
        for count, path in enumerate(paths):
            is_searched = count < credentials.FILES_SEARCHED_MAX and os.path.isfile(path)
            is_private_link = os.path.islink(path) and advice.objection(path)
            is_secret = advice.is_secret_name(path) or (is_searched and credentials.is_secret(path))
            if is_secret or is_private_link:
                yield path
        home = os.path.realpath(Path.home())
        if any(home in (path, os.path.dirname(path)) for path in paths):
            yield home

    def lacks(self, path: str) -> bool:
        """Return whether nothing at or below `path` is sent.

        A path in a virtual environment or a peer's home gives False, since it could never be sent.
        So does one behind a link that the job keeps.
        """
        absent = _with_parents([path]) - self._sent_folders
        if not absent.isdisjoint(self._snapshot.links):
            return False
        return bool(absent) and path not in self.sent and not any(map(is_private, absent))

    def outermost(self, path: str) -> str:
        """Return the highest folder above `path` of which nothing is sent, or else `path`.

        If nothing in data/ is sent, data/2024/a.csv gives data.
        """
        for folder in patterns.upwards(os.path.dirname(path)):
            if folder in self._sent_folders:
                break
            path = folder
        return path

    def _run(self, root: str) -> None:
        """Scan in order of importance, because the limits may end the scan early.

        1. The present folders within the base folders. This queues their absent subfolders.
        2. Those absent folders, breadth first, and the hidden ones last.
        3. The other present folders, children before parents. Their subfolders are not entered.
        """
        folders = self._folders_of_job(root)
        folders_in_bases = dict.fromkeys(filter(self._is_in_base_folder, folders))
        for folder in folders_in_bases:
            if not self._is_behind_kept_link(folder):
                self._scan_present(folder, is_searched=False)
        while self._absent_folders or self._hidden_folders or self._inner_links:
            if queue := self._absent_folders or self._hidden_folders:
                self._scan_absent(queue.popleft())
            else:
                self._add_inner_links()
        self._keeps_inner_links = False
        above = _with_parents(self._bases)
        for folder in reversed(folders):
            if folder not in folders_in_bases:
                self._scan_present(folder, is_searched=folder in above)
        # The summary must also know which folders were not listed in full.
        self.missing += [
            f"{each.name}/"
            for each in self._listed
            if each.shape is Shape.CLOSED and not self._is_hidden(each.name)
        ]

    def _send_earlier_output(self, outputs: Container[str]) -> None:
        """Move the files that earlier jobs have written from the list into the tarball.

        A tool's second run reads what its first has left, such as an index or a dotfile with its
        state, and `make` finds its targets up to date and then uses them. The grid has seen those
        files already.
        """
        gate = credentials.Gate()
        sizes = tarball.sizes_of(
            path
            for path in [*self._placeholders, *(each.name for each in self._listed)]
            if downloads.key_of(path) in outputs
            and self._is_in_base_folder(path)
            and not self.is_concealed(path)
            and os.path.isfile(path)
            and not os.path.islink(path)
            and gate.admits(path)
        )
        room = tarball.BYTES_MAX - sum(map(os.path.getsize, self._snapshot.files))
        paths, _ = tarball.fit(sizes, min(room, OUTPUTS_BYTES_MAX))
        self._snapshot.files.update(map(Path, paths))
        self.sent.update(paths)
        self._sent_folders |= _with_parents(map(os.path.dirname, paths))
        present = _with_parents(paths)
        self.missing = [path for path in self.missing if path not in present]
        for path in present:
            self._placeholders.pop(path, None)
        self._listed = [
            each for each in self._listed if each.shape is not Shape.ANY or each.name not in present
        ]

    def _is_hidden(self, folder: str) -> bool:
        return is_hidden(os.path.relpath(folder, self._snapshot.top), is_file=False)

    def _folders_of_job(self, root: str) -> list[str]:
        """Return the folders of the job's copy whose entries may be listed, with parents first."""
        folders = {root: None, **self._bases}
        # Parents sort first, so a folder that is left out takes its subfolders with it.
        for path in sorted(self._job_folders):
            is_ignored = TOOLS_OWN.fullmatch(os.path.basename(path)) or is_private(path)
            if os.path.dirname(path) in folders and not is_ignored:
                folders[path] = None
        # The root only starts the walk. Its own entries are listed only if it is a base folder.
        return [folder for folder in folders if folder != root or folder in self._bases]

    def _is_in_base_folder(self, folder: str) -> bool:
        return not _with_parents([folder]).isdisjoint(self._bases)

    def _is_near(self, folder: str) -> bool:
        return not self._near_bases.isdisjoint(patterns.upwards(folder))

    def _is_behind_kept_link(self, path: str) -> bool:
        return not _with_parents([path]).isdisjoint(self._links.targets)

    def _gets_placeholders(self, folder: str, is_searched: bool) -> bool:
        return not (is_searched or self._is_personal(folder))

    def _room(self, folder: str, is_searched: bool = False) -> int:
        """Return the number of a folder's unsent names that can be listed."""
        if self._entries_read >= ENTRIES_MAX:
            return 0
        if self._gets_placeholders(folder, is_searched):
            return max(0, PLACEHOLDERS_MAX - len(self._placeholders))
        return NAMES_MAX if len(self._listed) < NAMES_MAX else 0

    def _scan_present(self, folder: str, *, is_searched: bool) -> None:
        """List the unsent entries of a folder that the job has.

        If the limits cut the listing short, the folder is closed.
        """
        room = self._room(folder, is_searched)
        entries, order = self._entries(folder, room + 1)
        self._add(folder, entries[:room], order, is_searched=is_searched)
        if len(entries) > room:
            self._listed.append(Fact(folder, Shape.CLOSED, is_searched=is_searched))

    def _scan_absent(self, folder: str) -> None:
        """List all entries of a folder that the job doesn't have, or close it."""
        room = self._room(folder)
        entries, order = self._entries(folder, room + 1) if room else ([], [])
        if len(entries) > room or not room:
            self._listed.append(Fact(folder, Shape.CLOSED))
            return
        self._add(folder, entries, order, is_searched=False)
        if not entries and self.is_concealed(folder):
            self._listed.append(Fact(folder, Shape.EMPTY_FOLDER))
        elif not entries:
            self._empty_folders.append(folder)

    def _add(
        self, folder: str, entries: list[os.DirEntry[str]], order: list[str], *, is_searched: bool
    ) -> None:
        """List a folder's unsent entries, and queue its subfolders."""
        has_placeholders = self._gets_placeholders(folder, is_searched)
        is_hidden = self._is_hidden(folder)
        for entry in entries:
            if has_placeholders and self._keeps_inner_links and entry.is_symlink():
                self._inner_links[entry.path] = entry
            elif has_placeholders:
                self._add_placeholder(entry)
            elif entry.is_dir():
                self._add_folder(entry, is_searched=is_searched, has_placeholders=False)
            else:
                self._listed.append(Fact(entry.path, is_searched=is_searched))
                if not (is_hidden or self._is_home_setting(entry.path)):
                    self.missing.append(entry.path)
        # The order must reveal no name that the job doesn't know otherwise.
        inside = os.path.join(folder, "")
        if known := [name for name in order if self._is_known(inside + name)]:
            self._order[folder] = known

    def _add_placeholder(self, entry: os.DirEntry[str]) -> None:
        if entry.is_dir():
            self._add_folder(entry, is_searched=False, has_placeholders=True)
            return
        with contextlib.suppress(OSError):
            self._placeholders[entry.path] = entry.stat()
            self.missing.append(entry.path)

    def _add_inner_links(self) -> None:
        """Keep the links whose targets the job has. Any other stands for a copy of its target."""
        links, self._inner_links = self._inner_links, {}
        for path, entry in links.items():
            target = os.path.realpath(path)
            if self._is_known(target) and self._is_in_base_folder(target):
                self._links.targets[path] = os.path.relpath(target, os.path.dirname(path))
                shapes = [Shape.ANY, Shape.CLOSED] if entry.is_dir() else [Shape.ANY]
                self._link_facts += (Fact(path, each, Claim.INNER_LINK) for each in shapes)
            else:
                self._add_placeholder(entry)

    def _is_known(self, path: str) -> bool:
        is_there = path in self._placeholders or path in self._inner_links
        return is_there or path in self.sent or path in self._job_folders

    def _add_folder(
        self, entry: os.DirEntry[str], *, is_searched: bool, has_placeholders: bool
    ) -> None:
        if is_private(entry.path):
            return
        is_absent = advice.is_secret_name(entry.path) or entry.name.endswith(METADATA)
        # A folder that is not entered may hold anything.
        is_link = entry.is_symlink()
        is_open = not is_link or (has_placeholders and may_follow(entry.path))
        is_closed = is_absent or not (is_open and self._is_in_base_folder(entry.path))
        if has_placeholders and not is_absent:
            with contextlib.suppress(OSError):
                self._placeholders[entry.path] = entry.stat()
        else:
            self._listed.append(Fact(entry.path, is_searched=is_searched))
        if is_closed:
            self._listed.append(Fact(entry.path, Shape.CLOSED, is_searched=is_searched))
        elif is_link or self._is_hidden(entry.path) or not self._is_near(entry.path):
            self._hidden_folders.append(entry.path)
        else:
            self._absent_folders.append(entry.path)

    def _entries(self, folder: str, most: int) -> tuple[list[os.DirEntry[str]], list[str]]:
        """Return at most `most` of a folder's unsent entries, sorted, and its names in order."""
        entries: list[os.DirEntry[str]] = []
        order: list[str] = []
        with contextlib.suppress(OSError), os.scandir(folder) as listing:
            for entry in listing:
                if self._is_unsent(entry):
                    self._entries_read += 1
                    entries.append(entry)
                    order.append(entry.name)
                    if len(entries) == most:
                        break
                elif self._ordered_count < ORDERED_MAX:
                    self._ordered_count += 1
                    order.append(entry.name)
        return sorted(entries, key=lambda entry: entry.name), order

    def _keeps_link(self, path: str) -> bool:
        """Return True if the tarball gets a link. In a personal folder, the job must name it."""
        if self.is_concealed(os.path.dirname(path)):
            return False
        may_name = self._links.is_mentioned(path) or not self.is_concealed(path)
        return may_name and self._links.keep(path)

    def _is_unsent(self, entry: os.DirEntry[str]) -> bool:
        if entry.path in self.sent or entry.path in self._sent_folders:
            return False
        if entry.is_symlink() and self._keeps_link(entry.path):
            self._entries_read += 1
            return False
        if entry.path in self._job_folders:
            return False
        if GRID_OUTPUT.fullmatch(entry.name) or self._logs.fullmatch(entry.path):
            return False
        is_meant = self._without.covers(entry.path) or is_passed_on(entry.path, self._options)
        if is_meant or TOOLS_OWN.fullmatch(entry.name):
            return False
        # These checks raise OSError for a symbolic link that points to itself.
        with contextlib.suppress(OSError):
            return entry.is_file() or entry.is_dir()
        return False


def may_follow(link: str) -> bool:
    """Return False for a link to a personal folder, to keys, or to a folder above the link."""
    target = os.path.realpath(link)
    above = map(os.path.realpath, patterns.upwards(os.path.dirname(link)))
    is_loop = any(advice.contains(target, each) for each in above)
    return not (is_loop or advice.objection(target) or holds_home(target))


def _with_parents(paths: Iterable[str]) -> set[str]:
    """Return these absolute paths and all folders above them."""
    all_paths: set[str] = set()
    for start in paths:
        path = start
        while path not in all_paths:
            all_paths.add(path)
            path = os.path.dirname(path)
    return all_paths


def is_private(folder: str) -> bool:
    """Return whether the folder is a virtual environment or a peer's home. Neither is ever sent."""
    marks = f"{folder}/pyvenv.cfg", f"{folder}/conda-meta"
    return any(map(os.path.exists, marks)) or is_peer_home(folder)
