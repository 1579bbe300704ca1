"""Packs a script into a submission, which holds everything that its job needs on other machines.

`grid submit` calls `pack` in the command's own process. The archive and the input files are written
to a staging folder. The peer takes the files from there when it accepts the job.

This module guarantees three things:

- A problem with the script, its options or its imports is reported in one line, before anything is
  sent.
- The same script, options and input files give the same staged files, byte for byte.
- Input files are streamed, so memory use does not grow with their size.
"""

from __future__ import annotations

import ast
import dataclasses
import json
import os
import re
import shlex
from collections.abc import Callable, Container, Iterable, Mapping
from fnmatch import fnmatch
from itertools import islice
from pathlib import Path
from typing import Any

from grid.ipc import script_header
from grid.ipc.errors import PackError
from grid.packing import archive, implied, imports, job_path, libraries, locale
from grid.packing import auto_files as file_collector
from grid.packing import inputs as pack_inputs
from grid.packing import unsent as unsent_files
from grid.packing.auto_files import FileCollector, Group
from grid.packing.own_code.runnable import Runnable
from grid.packing.packages.choose import Wanted, declared_by
from grid.packing.packages.shipment import pack_packages
from grid.platform import proxies
from grid.protocol import features

__all__ = ["PackError", "Submission", "pack"]

CODE = frozenset({".py", ".pyi", ".so", ".pyd"})
"""The suffixes of code files. Every other file in a local package counts as data."""
GIVEN_VARIABLES = ("PATH", "HOME", "USER", "LOGNAME", "SHELL", "TMPDIR", "PWD", "_")
"""Environment variables that each machine sets for itself, so the user needn't send them."""
PREFIX_MIN = 3
"""The minimum length of a prefix of environment variable names. A string in the script, such as
"APP_", counts as a prefix if it has at least this length and ends with an underscore.
"""
PARSERS = re.compile(
    r"\bparse_args"
    r"|\b(?:import|from)\b.*\b(?:click|typer|fire|docopt|getopt|absl|hydra|tyro|cyclopts)\b"
)
"""Matches source code that uses an argument parser, which rejects unknown options by itself."""
LISTS_THAT_ADD_UP = ("files", "with")


@dataclasses.dataclass
class Submission:
    """The description of a job that the command hands to the peer, which then signs it.

    `code`, `manifest`, `pack_paths` and `unsent` are paths of files in the staging folder.
    """

    name: str
    script: str
    """The script's path within the archive."""
    argv: list[str]
    code: str
    """The path of the tar archive with the script, its modules and the files that they mention."""
    python: str
    """The minor version of Python, such as "3.11"."""
    lock: str | None = None
    """The pinned packages with hashes, in pip's requirements format, or None if there are none."""
    manifest: str | None = None
    """The path of the list of input files, or None if there are no input files."""
    pack_paths: list[str] = dataclasses.field(default_factory=list)
    """The paths of the packs, which are the files that hold the input files' contents."""
    env: dict[str, str] = dataclasses.field(default_factory=dict)
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The options of `grid submit` by name. Durations are in seconds and sizes are in bytes."""
    notes: list[str] = dataclasses.field(default_factory=list)
    """Messages to show to the user, for example about files that were not sent."""
    cwd: str = ""
    """The script's working folder, as a path within the archive."""
    left: list[str] = dataclasses.field(default_factory=list)
    """Folders that the script may read but that were too large to send, relative to `cwd`."""
    unsent: str | None = None
    """The path of the list of nearby files that are not sent (see `unsent.py`). It is None if there
    are no such files. It is also None if the script neither lists folders nor checks whether files
    exist.
    """
    lay_out: bool = False
    """True if each machine must download all input files before its first task. Otherwise a machine
    downloads only the files that its tasks receive as `grid.File` arguments.
    """
    needs: list[str] = dataclasses.field(default_factory=list)
    """The features that a peer must have to take part in the job (see `grid.protocol.features`)."""
    models: list[str] = dataclasses.field(default_factory=list)
    """The `hf://` URLs among the input files. `models.attach` adds their files afterwards."""
    cached_files: dict[str, str] = dataclasses.field(default_factory=dict)
    """Further packs, as a map from hash to path. These files are not in the staging folder, so the
    peer leaves them in place. It copies those that it doesn't have yet.
    """
    wheels: list[str] = dataclasses.field(default_factory=list)
    """The paths of the wheels that travel with the job. Each file has a valid wheel's name, and
    `lock` lists its hash.
    """
    platforms: list[str] = dataclasses.field(default_factory=list)
    """The kinds of machine that can load the job's compiled code. Empty means any machine."""


def pack(
    script: str | os.PathLike[str],
    args: Iterable[str],
    options: Mapping[str, Any],
    staging: Path,
    *,
    cache: Path | None = None,
    option_names: Container[str] = (),
    peers_index: Callable[[], str] | None = None,
    module: Runnable | None = None,
) -> Submission:
    """Check the script, resolve its packages, and write its files to the folder `staging`.

    `options` are the options from the command line. They override those in the script's header
    comment, except that the lists "files" and "with" are concatenated and "env" is merged. `cache`
    is the folder for cached lock files, and defaults to one in the user's cache folder.
    `option_names` lists the options of `grid submit`, such as "--verify", so that the user can be
    warned if one of them appears in `args`. `peers_index` is passed to `shipment.ship`. If the job
    is run with `-m`, then `script` is the file of `module`.

    Raises PackError if the script can't be submitted as it is.
    """
    path = Path(script)
    is_installed = module is not None and module.package is None
    text, tree = ("", ast.parse("")) if is_installed else _read(path)
    header = script_header.read(path, text)
    merged = merge_options(header.options, options)
    real = path.resolve() if module is None else module.file
    collector = FileCollector(Path.cwd(), real, module.name if module else "")
    found = imports.walk(tree, collector, declared_by(header, options), module)
    code = [*found.files] if is_installed else [real, *found.files]
    args = list(args)
    for word in args:
        collector.take_argument(word)
    needed = implied.requirements(code)
    wanted = Wanted(
        path,
        header,
        options,
        needed,
        found.foreign,
        found.mentioned,
        typed=collector.typed if module else "",
        conditional=found.conditional,
        eager=found.eager,
    )
    shipment = pack_packages(wanted, staging, cache, peers_index)
    notes = [*shipment.notes, *found.notes]
    words = dict.fromkeys(word.partition("=")[0] for word in args)
    check_misplaced([word for word in words if word in option_names], code, notes)
    inputs = [*((spec, Path.cwd()) for spec in options.get("files") or ())]
    inputs += [(spec, path.absolute().parent) for spec in header.options.get("files", ())]
    for name in ("files", "with", "requirements"):
        merged.pop(name, None)
    input_files = pack_inputs.find(inputs, real.parent, notes)
    placed = pack_inputs.placed(input_files)
    stdin = merged.get("stdin")
    if stdin and "stdin" not in options:
        merged["stdin"] = str(path.absolute().parent / stdin)
    if script_header.seeds_generator(text) and "seed" not in merged:
        notes.append(script_header.UNSEEDED)
    _check_hidden(collector, merged.get("env", {}), notes)
    check_outside(collector, placed, notes)
    if collector.absolute_folders:
        places = ", ".join(collector.absolute_folders)
        home = (
            "to get a file back, have the job write it to a relative path. "
            "Files that it writes in its sandbox's /tmp or ~ are returned in grid-outside/"
        )
        notes.append(f"each machine has its own {places}: {home}")
    given = {*merged.get("env", {}), *locale.variables(), *GIVEN_VARIABLES}
    if merged.get("network"):
        given |= {*proxies.proxies(os.environ), *proxies.CERTIFICATES}
    named = [
        name
        for word in collector.variables
        for name in sorted(os.environ)
        if name == word or _begins(word, name)
    ]
    if unsent := [name for name in dict.fromkeys(named) if name not in given]:
        ask = " ".join(f"--env {name}" for name in unsent)
        notes.append(
            f"the script reads environment variables that are set here but not for the job: "
            f"{', '.join(unsent)}; to send them, "
            f"add {ask}"
        )
    snapshot = _snapshot(collector, code, placed, notes)
    needs = job_path.add(snapshot, collector, found, staging) + shipment.needs
    snapshot.hide_header_urls(real, staging)
    snapshot.write(staging / "code.tar")
    staged = pack_inputs.stage(input_files, snapshot.files, staging) if inputs else None
    return Submission(
        name=str(merged.pop("name", "") or collector.module or path.name),
        script=snapshot.name(real),
        argv=args,
        code=str(staging / "code.tar"),
        python=shipment.python,
        lock=shipment.lock,
        wheels=shipment.wheels,
        manifest=str(staged.manifest) if staged else None,
        pack_paths=[str(pack_path) for pack_path in staged.packs] if staged else [],
        env=merged.pop("env", {}),
        options=merged,
        notes=notes,
        cwd=snapshot.name(collector.cwd),
        lay_out=_opens_inputs_by_path(snapshot, collector, placed),
        models=pack_inputs.models(inputs),
        left=snapshot.left,
        platforms=libraries.platforms([*snapshot.files, *placed]),
        unsent=_write_unsent(snapshot, staging),
        # Even `--gpus 0` counts. It is for jobs whose tasks call `grid.options(gpus=1)`, which an
        # earlier release would reject before the call could declare its need.
        needs=[features.GPUS] * ("gpus" in merged) + needs,
    )


def _write_unsent(snapshot: archive.FolderSnapshot, staging: Path) -> str | None:
    """Write the list of unsent files and return its path, or return None if the list is empty."""
    if not snapshot.unsent:
        return None
    path = staging / "unsent.json"
    path.write_text(
        json.dumps(
            [snapshot.name(Path(name)) + "/" * name.endswith("/") for name in snapshot.unsent]
        ),
        "ascii",
    )
    return str(path)


def _begins(word: str, name: str) -> bool:
    """Return whether `word` looks like a prefix of variable names, and `name` starts with it."""
    return word.endswith("_") and len(word) >= PREFIX_MIN and name.startswith(word)


def _check_hidden(collector: FileCollector, env: Mapping[str, str], notes: list[str]) -> None:
    """Add a note about dotfiles that the script mentions, because dotfiles are never sent.

    Raises PackError if the script mentions `.env` but the user has passed no environment variables.
    The script would otherwise silently run without its settings.
    """
    names = [os.path.relpath(path, collector.cwd) for path in collector.hidden]
    if any(os.path.basename(name) == ".env" for name in names) and not env:
        raise PackError(
            "the script reads variables from .env, which is not sent: it may contain secrets",
            "pass the variables that the job needs: "
            f"grid submit --env NAME=VALUE {collector.typed}",
        )
    if names:
        notes.append(
            f"not sent because its name begins with a dot: {', '.join(names)}: "
            "copy it to another name to have it sent"
        )


def check_outside(collector: FileCollector, inputs: Mapping[str, int], notes: list[str]) -> None:
    """Add notes about paths that the script mentions but that lie outside its folder.

    Such files are not sent. Without a note, a script that searches for them would silently find
    none.
    """
    for head in collector.outside:
        name = os.path.relpath(head, collector.cwd)
        if not any(Path(sent).is_relative_to(head) or fnmatch(sent, head) for sent in inputs):
            notes.append(
                f"not sent because it lies outside the script's folder: {name}; to send it, "
                f"add --file {shlex.quote(name)}"
            )
    links = (
        link
        for link in collector.links
        if link not in inputs and not any(sent.startswith(f"{link}/") for sent in inputs)
    )
    for link in islice(links, file_collector.SHOWN_MAX):
        name = os.path.relpath(link, collector.cwd)
        notes.append(
            f"not sent because it is a link out of the script's folder: {name}; to send it, "
            f"add --file {shlex.quote(name)}"
        )


def check_misplaced(options: list[str], modules: Iterable[Path], notes: list[str]) -> None:
    """Warn about options of `grid submit` that the user typed after the script's name.

    Such options are passed to the script, so `grid submit` does not apply them.

    There is no warning if the script's source mentions the option or uses an argument parser.
    """
    if options:
        code = "\n".join(
            path.read_text("utf-8", "replace") for path in modules if path.suffix in (".py", "")
        )
        unknown = [option for option in options if not re.search(f"[\"']{option}[\"'=]", code)]
        if unknown and not PARSERS.search(code):
            notes.append(
                f"warning: {', '.join(unknown)} went to the script, not to the grid: "
                "put the grid's options before the script's name"
            )


def _snapshot(
    collector: FileCollector, modules: Iterable[Path], inputs: Mapping[str, int], notes: list[str]
) -> archive.FolderSnapshot:
    """Choose the files for the archive, and add notes about the choice.

    The code must fit into the archive, or PackError is raised. The remaining room goes first to the
    input files in `inputs`, then to the data files of local packages, and then to the files that
    the source mentions. PackError is also raised if the script lists a folder that is too large for
    the archive. The script would otherwise silently give a wrong result.
    """
    code = {path for path in modules if path.suffix in CODE or path == collector.script}
    room = archive.BYTES_MAX - sum(path.stat().st_size for path in code)
    if room < 0:
        largest = max(code, key=lambda path: path.stat().st_size)
        raise PackError(
            f"the script and its local modules are more than {archive.BYTES_MAX >> 20} MiB",
            f"the largest is {os.path.relpath(largest)}",
        )
    asked, room = archive.fit(inputs, room)
    data, room = archive.fit({str(path): path.stat().st_size for path in {*modules} - code}, room)
    known = {*map(str, code), *asked, *data}
    chosen, included, omitted = collector.choose(room, {*known, *inputs})
    chosen += add_libraries(collector, {*known, *chosen}, inputs, (included, omitted), notes)
    if included:
        notes.append("sent with the job: " + file_collector.listed(included))
    for group in omitted:
        if group.is_listed:
            raise PackError(
                f"the script lists the files in {file_collector.listed([group])}, "
                "which is too large to send automatically",
                f"grid submit --file {shlex.quote(group.label.rstrip('/'))} {collector.typed}",
            )
    for path in sorted(
        {*modules} - {*map(Path, (*known, *inputs, *(each.path for each in omitted)))}
    ):
        omitted.append(
            Group(str(path), os.path.relpath(path, collector.cwd), {str(path): path.stat().st_size})
        )
    if omitted:
        ask = " ".join(
            f"--file {shlex.quote(group.label.rstrip('/'))}"
            for group in omitted[: file_collector.SHOWN_MAX]
        )
        notes.append(
            f"too large to send automatically: {file_collector.listed(omitted)}; to send it, "
            f"add {ask}"
        )
    files = [Path(path) for path in (*known, *chosen)]
    folders = [
        *collector.bases,
        *(path.parent for path in (*files, *map(Path, inputs))),
    ]
    left = sorted({Path(group.path) for group in omitted if os.path.isdir(group.path)})
    left_names = [os.path.relpath(path, collector.cwd) for path in left]
    unsent: list[str] = []
    empty: list[Path] = []
    if unsent_files.asks(code):
        sent = [*map(str, (*files, *collector.folders)), *inputs]
        reported = {*map(str, left), *(path for group in omitted for path in group.files or ())}
        unsent, empty = unsent_files.unsent(collector.bases, sent, reported)
    return archive.FolderSnapshot(
        folders, files, {*collector.folders, *left, *empty}, left_names, unsent
    )


def add_libraries(
    collector: FileCollector,
    packed: set[str],
    inputs: Iterable[str],
    groups: tuple[list[Group], list[Group]],
    notes: list[str],
) -> list[str]:
    """Return the shared libraries that the job's files need, as far as they fit beside `packed`.

    Each is added to one of the two lists in `groups`: the included files, or the omitted ones.
    """
    needed = libraries.neighbours([*packed, *inputs], collector.cwd, notes, collector.groups)
    if not needed:
        return []
    sizes = {path: os.path.getsize(path) for path in needed}
    taken, _ = archive.fit(sizes, archive.BYTES_MAX - sum(map(os.path.getsize, packed)))
    included, omitted = groups
    for path, size in sizes.items():
        group = Group(path, os.path.relpath(path, collector.cwd), {path: size})
        (included if path in taken else omitted).append(group)
    return taken


def _opens_inputs_by_path(
    snapshot: archive.FolderSnapshot, collector: FileCollector, inputs: Mapping[str, int]
) -> bool:
    """Return whether the script might open an unarchived input file directly by its path.

    Such a file must be on disk before a task starts, whereas `grid.files` downloads on demand.
    """
    large = [path for path in inputs if Path(path) not in snapshot.files]
    through_grid = [path for path, group in collector.groups.items() if group.is_input]
    by_path = [path for path, group in collector.groups.items() if not group.is_input]

    def covers(named: str, path: str) -> bool:
        return path == named or path.startswith(file_collector.fixed_prefix(named) + "/")

    return any(
        not any(covers(named, path) for named in through_grid)
        or any(covers(named, path) for named in by_path)
        for path in large
    )


def _read(path: Path) -> tuple[str, ast.Module]:
    """Return the script's text and syntax tree."""
    if not path.exists():
        raise PackError(
            f"no such script: {path}",
            "the script comes after the options: grid submit [OPTIONS] job.py [ARGS]",
        )
    if not path.is_file():
        raise PackError(f"{path} is not a file", "give the path of the script's file")
    return imports.parse(path)


def merge_options(header: dict[str, Any], line: Mapping[str, Any]) -> dict[str, Any]:
    """Combine the options in a script's header with those on the command line (see `pack`)."""
    merged = dict(header)
    for key, value in line.items():
        if value is None:
            continue
        if key in LISTS_THAT_ADD_UP:
            merged[key] = [*merged.get(key, ()), *value]
        elif key == "env":
            merged[key] = {**merged.get(key, {}), **value}
        else:
            merged[key] = value
    return merged
