"""From a script to a submission: everything a job takes along, staged as files for the peer to
adopt.

Runs in the command's process. Rules this file keeps:

- whatever is wrong with the script, its options or its imports is said before anything is sent, in
  one line;
- the same script, options and inputs give the same archive and packs, byte for byte;
- inputs are streamed: memory does not grow with them.
"""

from __future__ import annotations

import ast
import dataclasses
import json
import os
import re
import shlex
import sys
from collections.abc import Container, Iterable, Mapping
from fnmatch import fnmatch
from itertools import islice
from pathlib import Path
from typing import Any

from grid.ipc import script_header
from grid.ipc.errors import PackError
from grid.packing import archive, implied, imports, locale
from grid.packing import auto_files as file_collector
from grid.packing import inputs as pack_inputs
from grid.packing import lock as pack_lock
from grid.packing import unsent as unsent_files
from grid.packing.auto_files import FileCollector, Group

__all__ = ["PackError", "Submission", "pack"]

CODE = frozenset({".py", ".pyi", ".so", ".pyd"})
"""Suffixes of what an import reads; all else in a package is its data."""
GIVEN_VARIABLES = ("PATH", "HOME", "USER", "LOGNAME", "SHELL", "TMPDIR", "PWD")
"""What each peer's processes have of their own."""
PREFIX_MIN = 3
"""Characters of a word such as "APP_" that stands for all variables which begin so."""
PARSERS = re.compile(
    r"\bparse_args|\b(?:import|from)\b.*\b(?:click|typer|fire|docopt|getopt|absl|hydra|tyro|cyclopts)\b"
)
"""In a source that itself refuses the options that it doesn't know."""
LISTS_THAT_ADD_UP = ("files", "with")


@dataclasses.dataclass
class Submission:
    """A job before it is signed. Paths name files in the staging folder, which the peer adopts."""

    name: str
    script: str
    """Path in the archive."""
    argv: list[str]
    code: str
    """Path of the archive (tar)."""
    python: str
    """Minor version, such as "3.11"."""
    lock: str | None = None
    """pip's requirements format, pinned, with hashes. None: the job declares no packages."""
    manifest: str | None = None
    """Path of the list of inputs. None: there are none."""
    pack_paths: list[str] = dataclasses.field(default_factory=list)
    env: dict[str, str] = dataclasses.field(default_factory=dict)
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Under the names of the submit options; durations in seconds, sizes in bytes."""
    notes: list[str] = dataclasses.field(default_factory=list)
    """Lines for the user: inputs that were left out, say."""
    cwd: str = ""
    """Path in the archive of the folder in which the script starts."""
    left: list[str] = dataclasses.field(default_factory=list)
    """Folders that the script may read and that were too large, relative to `cwd`."""
    unsent: str | None = None
    """Path of the list of what lies beside the script and does not go along. None: nothing, or the
    script never asks.
    """
    lay_out: bool = False
    """Whether each peer fetches all inputs before its first task; else it fetches those that a task
    is given as `grid.File`.
    """


def pack(
    script: str | os.PathLike[str],
    args: Iterable[str],
    options: Mapping[str, Any],
    staging: Path,
    *,
    cache: Path | None = None,
    option_names: Container[str] = (),
) -> Submission:
    """Check the script, resolve what it needs, stage what it takes along. Raises PackError.

    `options`: the command line's; they beat the script's header, but "files" and "with" add up and
    "env" is merged. `cache`: where resolved dependencies are remembered (default: this user's cache
    folder). `option_names`: all that the command has, such as "--verify".
    """
    path = Path(script)
    text, tree = _read(path)
    header = script_header.read(path, text)
    merged = _merge(header.options, options)
    requirements = pack_lock.requirements(path, [*header.dependencies, *merged.pop("with", [])])
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    pack_lock.check_python(path, header.requires_python)
    real = path.resolve()
    collector = FileCollector(Path.cwd(), real)
    found = imports.walk(path, tree, collector)
    args = list(args)
    for word in args:
        collector.take_argument(word)
    wanted = [*requirements, *implied.requirements([path, *found.files])]
    imports.check_before(path, found, wanted)
    lock = pack_lock.resolve(wanted, python, cache) if wanted else None
    if lock is not None:
        imports.check_after(path, found, requirements, lock)
    notes: list[str] = []
    words = dict.fromkeys(word.partition("=")[0] for word in args)
    _check_misplaced([word for word in words if word in option_names], [path, *found.files], notes)
    inputs = [*((spec, Path.cwd()) for spec in options.get("files") or ())]
    inputs += [(spec, path.absolute().parent) for spec in header.options.get("files", ())]
    merged.pop("files", None)
    input_files = pack_inputs.find(inputs, real.parent, notes)
    placed = pack_inputs.placed(input_files)
    stdin = merged.get("stdin")
    if stdin and "stdin" not in options:
        merged["stdin"] = str(path.absolute().parent / stdin)
    if script_header.seeds_generator(text) and "seed" not in merged:
        notes.append(script_header.UNSEEDED)
    _check_hidden(collector, merged.get("env", {}), notes)
    _check_outside(collector, placed, notes)
    if collector.elsewhere:
        places = ", ".join(collector.elsewhere)
        home = "files in a sandbox's /tmp or ~ come home in grid-outside/, others only by a relative path"
        notes.append(f"each machine has its own {places}: {home}")
    given = {*merged.get("env", {}), *locale.variables(), *GIVEN_VARIABLES}
    named = [
        name
        for word in collector.variables
        for name in sorted(os.environ)
        if name == word or _begins(word, name)
    ]
    if unsent := [name for name in dict.fromkeys(named) if name not in given]:
        ask = " ".join(f"--env {name}" for name in unsent)
        notes.append(
            f"the script reads {', '.join(unsent)}, set here but not for the job: to send it, add {ask}"
        )
    snapshot = _snapshot(collector, found.files, placed, notes)
    snapshot.write(staging / "code.tar")
    staged = pack_inputs.stage(input_files, snapshot.files, staging) if inputs else None
    return Submission(
        name=str(merged.pop("name", "") or path.name),
        script=snapshot.name(real),
        argv=args,
        code=str(staging / "code.tar"),
        python=python,
        lock=lock,
        manifest=str(staged.manifest) if staged else None,
        pack_paths=[str(pack_path) for pack_path in staged.packs] if staged else [],
        env=merged.pop("env", {}),
        options=merged,
        notes=notes,
        cwd=snapshot.name(collector.cwd),
        lay_out=_read_plainly(snapshot, collector, placed),
        left=snapshot.left,
        unsent=_write_unsent(snapshot, staging),
    )


def _write_unsent(snapshot: archive.FolderSnapshot, staging: Path) -> str | None:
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
    return word.endswith("_") and len(word) >= PREFIX_MIN and name.startswith(word)


def _check_hidden(collector: FileCollector, env: Mapping[str, str], notes: list[str]) -> None:
    """Tell what is named but not sent for its name. Raises PackError where the script would go on
    without a word.
    """
    names = [os.path.relpath(path, collector.cwd) for path in collector.hidden]
    if any(os.path.basename(name) == ".env" for name in names) and not env:
        raise PackError(
            "the script reads variables from .env, which is not sent: there may be secrets in it",
            f"give those that the job needs: grid submit --env NAME=VALUE {os.path.relpath(collector.script)}",
        )
    if names:
        notes.append(
            f"not sent, for its name begins with a dot: {', '.join(names)}: copy it to another name to have it sent"
        )


def _check_outside(collector: FileCollector, inputs: Mapping[str, int], notes: list[str]) -> None:
    """Tell what is named but lies outside: where the script only looks for it, it finds nothing."""
    for head in collector.outside:
        name = os.path.relpath(head, collector.cwd)
        if not any(Path(sent).is_relative_to(head) or fnmatch(sent, head) for sent in inputs):
            notes.append(
                f"not sent, for it lies outside the script's folder: {name}; to send it, add --file {shlex.quote(name)}"
            )
    links = (
        link
        for link in collector.links
        if link not in inputs and not any(sent.startswith(f"{link}/") for sent in inputs)
    )
    for link in islice(links, file_collector.SHOWN_MAX):
        name = os.path.relpath(link, collector.cwd)
        notes.append(
            f"not sent, for it is a link out of the script's folder: {name}; to send it, add --file {shlex.quote(name)}"
        )


def _check_misplaced(options: list[str], modules: Iterable[Path], notes: list[str]) -> None:
    """Tell of the command's options among the script's arguments, unless the script may know
    them.
    """
    if options:
        code = "\n".join(
            path.read_text("utf-8", "replace") for path in modules if path.suffix in (".py", "")
        )
        unknown = [option for option in options if not re.search(f"[\"']{option}[\"'=]", code)]
        if unknown and not PARSERS.search(code):
            notes.append(
                f"warning: {', '.join(unknown)} went to the script, not to the grid: put options before the script"
            )


def _snapshot(
    collector: FileCollector, modules: Iterable[Path], inputs: Mapping[str, int], notes: list[str]
) -> archive.FolderSnapshot:
    """What is laid out on each peer: all modules, then of inputs and of what is named as much as
    there is room for.
    """
    code = {collector.script, *(path for path in modules if path.suffix in CODE)}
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
    chosen, went, stayed = collector.choose(room, {*known, *inputs})
    if went:
        notes.append("sent along: " + file_collector.listed(went))
    for group in stayed:
        if group.is_listed:
            raise PackError(
                f"the script asks what is in {file_collector.listed([group])}, which is too large to go along by itself",
                f"grid submit --file {shlex.quote(group.label.rstrip('/'))} {os.path.relpath(collector.script)}",
            )
    for path in sorted({*modules} - {*map(Path, known)} - {*map(Path, inputs)}):
        stayed.append(
            Group(str(path), os.path.relpath(path, collector.cwd), {str(path): path.stat().st_size})
        )
    if stayed:
        ask = " ".join(
            f"--file {shlex.quote(group.label.rstrip('/'))}"
            for group in stayed[: file_collector.SHOWN_MAX]
        )
        notes.append(
            f"too large to go along by itself: {file_collector.listed(stayed)}; to send it, add {ask}"
        )
    files = [Path(path) for path in (*known, *chosen)]
    folders = [
        collector.cwd,
        collector.script.parent,
        *(path.parent for path in (*files, *map(Path, inputs))),
    ]
    left = sorted({Path(group.path) for group in stayed if os.path.isdir(group.path)})
    left_names = [os.path.relpath(path, collector.cwd) for path in left]
    unsent: list[str] = []
    empty: list[Path] = []
    if unsent_files.asks(code):
        sent = [*map(str, (*files, *collector.folders)), *inputs]
        told = {*map(str, left), *(path for group in stayed for path in group.files or ())}
        unsent, empty = unsent_files.unsent((collector.cwd, collector.script.parent), sent, told)
    return archive.FolderSnapshot(
        folders, files, {*collector.folders, *left, *empty}, left_names, unsent
    )


def _read_plainly(
    snapshot: archive.FolderSnapshot, collector: FileCollector, inputs: Mapping[str, int]
) -> bool:
    """Whether inputs that are not in the archive may be read by other means than `grid.files`."""
    large = [path for path in inputs if Path(path) not in snapshot.files]
    through_grid = [path for path, group in collector.groups.items() if group.is_input]
    plainly = [path for path, group in collector.groups.items() if not group.is_input]

    def covers(named: str, path: str) -> bool:
        return path == named or path.startswith(file_collector.fixed(named) + "/")

    return any(
        not any(covers(named, path) for named in through_grid)
        or any(covers(named, path) for named in plainly)
        for path in large
    )


def _read(path: Path) -> tuple[str, ast.Module]:
    """The script's text and syntax tree."""
    if not path.exists():
        raise PackError(
            f"no such script: {path}",
            "the script comes after the options: grid submit [OPTIONS] job.py [ARGS]",
        )
    if not path.is_file():
        raise PackError(f"{path} is not a file", "name the script itself")
    return imports.parse(path)


def _merge(header: dict[str, Any], line: Mapping[str, Any]) -> dict[str, Any]:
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
