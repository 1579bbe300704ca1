"""Packs a command and its items into a submission, as `grid.packing.pack` does for a script.

A *batch job* runs a program once for each *item*, like a Slurm job array. Other machines can't see
the user's disk, so this module finds the files that the commands need, and writes them into a
staging folder for the peer. There are two kinds of input:

- *Shared files* are the program, the files that it or its fixed arguments name, and those of
  `--file`. Every command sees them.
- A command's *own files* are its item, and the files that its words with a *placeholder*, such as
  `{}`, name. Only the machine that runs the command fetches them (see `grid.api.commands.task`).

Files travel in two ways. The *tarball* has a size limit, and every machine unpacks it. *Packs* are
blobs that hold any amount of data, and the job's *manifest* says which file is where in them. Code
and small shared files go into the tarball, and everything else into packs.

As for a script, absolute paths are never sent. A dotfile needs `--file`, unless it lies in a folder
that the command names (see `named_folders.py`).

For example, `--each 'in/*.fq' -- ./align.sh ref.fa {}` with a large ref.fa gives:

    tarball   align.sh, and a generated Python script that only runs the plan
    packs     ref.fa (shared), in/a.fq and in/b.fq (own files), and the plan
    plan      one entry for each item: `./align.sh ref.fa in/a.fq`, which needs in/a.fq, and so on

Nobody declares these files. A `FileCollector` is given each word of the command and of its shell
scripts, and keeps those that match files on disk. One word's matches form a *group*, which is sent
whole or not at all. Start reading at `pack_command`.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Container, Iterable
from dataclasses import dataclass
from itertools import filterfalse
from pathlib import Path
from typing import Final

from grid.api.commands import plan
from grid.ipc import patterns, script_header
from grid.ipc.errors import PackError
from grid.ipc.phrases import warning_note
from grid.packing import (
    auto_files,
    checks,
    credentials,
    databases,
    dotenvs,
    downloads,
    dry_run,
    editable,
    imports,
    inputs,
    job_code,
    job_path,
    own_python,
    project_settings,
    sent_line,
    tarball,
    typed_paths,
    unsent,
    variables,
)
from grid.packing.auto_files import FileCollector
from grid.packing.commands import (
    closed_folders,
    hidden_paths,
    packages,
    programs,
    shell_reads,
)
from grid.packing.commands.command import Command
from grid.packing.commands.mentions import NO_SCRIPT, collect_mentions, shell_scripts_of, words_of
from grid.packing.commands.placeholders import Template
from grid.packing.commands.plans import SCRIPT, add_script, calls_of, write_plan
from grid.packing.commands.programs import Program, is_shell_script
from grid.packing.job_options import with_header
from grid.packing.named_folders import NamedFolders
from grid.packing.pack import (
    add_inputs,
    add_libraries,
    add_project,
    gate_for,
    how_to_send,
    too_large_error,
)
from grid.packing.packages.choose import Wanted, declared_by
from grid.packing.packages.shipment import pack_packages
from grid.packing.prepared import Prepared
from grid.packing.shared_links import SharedLinks
from grid.packing.staging import NOBODY, Recipient
from grid.packing.submission import (
    TARBALL,
    Submission,
    arguments_hash,
    arguments_text,
    assemble,
)
from grid.packing.terms import InputPaths, JobOptions, Notes, OrderedSet, Sizes
from grid.packing.without import Without
from grid.protocol.job import JobKind
from grid.protocol.traits import Trait

BUILD_TOOLS: Final = re.compile(r"(?<![\w.-])([cg]?make|ninja|scons|snakemake)(?![\w.-])")
ACTIVATES: Final = re.compile(
    r"(?m)(?:^|[;&])[ \t]*((?:conda|mamba|micromamba|source) +activate\b(?: +[^\s;&]+)?)"
)
"""Matches a shell command that activates a conda environment."""


@dataclass
class _SentFiles:
    """The user's files that a batch job sends, by the way in which they reach a command.

    Each file ends up in one of `in_tarball`, `linked` and `own.files`.
    """

    in_tarball: list[str]
    """The absolute paths of the shared files that are unpacked on every machine."""
    linked: list[str]
    """The absolute paths of the shared files that go in packs, and are linked into the job's
    folder.
    """
    copied: list[str]
    """The absolute paths of the files that go into packs in a job
    without items. They become own files of its single command.
    """
    labels: list[str]
    """Describes what is sent unasked, for a message to the user."""
    own: _OwnFiles
    """The files that go in packs, and are copied into place for the commands that name them."""

    def in_packs(self) -> list[str]:
        """Return the absolute paths of the files that go in packs."""
        return [*self.linked, *self.own.files.values()]


def imports_grid(program: Program) -> bool:
    """Return whether the program is a Python script that imports `grid`. Raises PackError."""
    return program.is_python and imports.of_script(Path(program.file)).uses_grid


def pack_command(
    command: Command,
    options: JobOptions,
    staging: Path,
    option_names: Container[str] = (),
    recipient: Recipient = NOBODY,
) -> Submission:
    """Write the files of a batch job to the folder `staging`, and return its submission.

    `options` are the job's options. `option_names` are the options of `grid submit`, for a warning
    if the user has typed one after the program. `recipient` describes the peer that will get the
    job. Raises PackError.

    1. Choose the packages, and find the shared files.
    2. Divide the shared files between the tarball and the packs.
    3. Build each item's command, find its own files, and write the plan.
    4. Write the tarball, and the list of the files that stay here.
    5. Copy all other inputs into packs.
    """
    prepared = prepare(command, options, staging, recipient)
    recipient.show("Finding the job's files")
    submission = prepared.submission
    template = Template(command.program.words, command.headings, command.named)
    _find_shared_files(command, template, prepared, option_names)

    files = _divide_shared_files(command, template, prepared)
    calls = _find_own_files(command, template, files, submission)
    _require_named(prepared, files.own)
    database_copies = _copy_databases(files, calls, staging)
    plan_files = write_plan(command, calls, submission, staging)

    links = SharedLinks(prepared.collector, submission, recipient.members)
    takes_outputs = "as-is" in submission.options or _builds(command.program)
    outputs = downloads.recorded(recipient.home) if takes_outputs else ()
    snapshot, scan = _write_tarball(
        command, prepared, files, database_copies, plan_files, links, outputs, staging
    )
    if not command.program.is_python:
        hidden_paths.check(calls, prepared, links, scan.lacks)
    has_placeholders = scan.has_placeholders and not command.is_shell
    if has_placeholders and closed_folders.runs_own_code(command, scan.sent):
        submission.needs.append(Trait.PLACEHOLDERS)
    if refusal := closed_folders.refusal(command, scan, submission.options):
        if "dry-run" not in options:
            raise refusal
        submission.notes.append(warning_note(f"{refusal.message}: {refusal.hint}"))

    input_paths = _pack_contents(files, plan_files, snapshot)
    submission.cwd = snapshot.name(prepared.collector.cwd)
    # `--file` may also give the URL of a model, for which no file is sent.
    submission.models = inputs.models(prepared.specs)
    # Each machine must put the linked files in place before its first command.
    submission.lay_out = True
    add_inputs(submission, database_copies.among_inputs(input_paths), staging, recipient)
    return submission


def _builds(program: Program) -> bool:
    """Return whether a command runs a tool that skips the steps whose results exist."""
    return any(map(BUILD_TOOLS.search, [*program.words, *shell_scripts_of(program)]))


def _find_shared_files(
    command: Command, template: Template, prepared: Prepared, option_names: Container[str]
) -> None:
    """Give the collector all that the command mentions, and warn of mistakes in the command."""
    notes = prepared.submission.notes
    # Without items, `{}` is ordinary text.
    has_placeholder = template.varies if command.items is not None else lambda word: False
    shell_scripts = collect_mentions(command, prepared.collector, has_placeholder)
    _complete_folders(command.program, prepared)
    if command.lines_file:
        # With `--commands`, each item is itself a line of shell code.
        shell_scripts += [row[0] for row in command.items or ()]
    notes += _about_conda("\n".join(shell_scripts), prepared.has_conda)
    if prepared.code:
        misplaced = [word for word in command.program.words if word in option_names]
        checks.check_misplaced(misplaced, prepared.code, notes)


def _complete_folders(program: Program, prepared: Prepared) -> None:
    """Add the dotfiles of the folders that the command's fixed words or its shell code name.

    Shell code may name a folder by a bare word, as in `tar cf site.tar site`. The program would
    take it for empty if it were too large to send, so it counts as listed.
    """
    collector = prepared.collector
    submission = prepared.submission
    folders = [*collector.argument_paths]
    reads = shell_reads.read_by([([*program.interpreter, *program.words], ".")], submission.env)
    for path in filter(os.path.isdir, filterfalse(os.path.isabs, reads)):
        folder = os.path.abspath(path)
        if not Without(submission.options).covers(folder):
            collector.take(path, collector.cwd)
            if group := collector.groups.get(folder):
                group.is_listed = True
                folders.append(Path(folder))
    prepared.folders.complete(collector, folders)


def _divide_shared_files(command: Command, template: Template, prepared: Prepared) -> _SentFiles:
    """Divide the shared files between the tarball and the packs. Raises PackError."""
    collector = prepared.collector
    labels = [*command.sent]
    sizes, too_large = _split_by_size(prepared, labels, template.item_path_templates)
    # The whole tarball is sent again after any change, so all bulk data goes into packs.
    bulky = inputs.bulky(sizes, collector.cwd) - {*map(str, prepared.code)}
    in_packs = too_large + [path for path in sizes if path in bulky]
    # Many commands share one stored copy of such a file. A job without items has a single command,
    # which gets it as one of its own files, so that the job's script needs no copy.
    linked, copied = (in_packs, []) if command.items is not None else ([], in_packs)
    in_tarball = [path for path in sizes if path not in bulky]
    # With `--as-is`, the rest of the user's project is sent too.
    in_tarball += add_project(collector, in_tarball, in_packs, prepared.submission)
    own = _OwnFiles({*in_tarball, *linked}, collector, prepared.folders.walk)
    return _SentFiles(in_tarball, linked, copied, labels, own)


def _find_own_files(
    command: Command, template: Template, files: _SentFiles, submission: Submission
) -> list[plan.Call]:
    """Return the plan's entries, and collect their files in `files.own`. Raises PackError."""
    own = files.own
    calls = [*calls_of(command, lambda call, words: own.add_to(call, words, files.copied))]
    if "after" in submission.options:
        # With `--after`, the earlier jobs may replace or remove any file in the job's folder. All
        # own files therefore become shared, so that commands see those changes.
        files.linked += own.files.values()
        own.files.clear()
        calls = [call._replace(files={}) for call in calls]
        # An earlier job may still have to write the list of items, so these calls may not name
        # all folders that are needed. Passing the unfilled paths adds those to `own.folders`, such
        # as `out` for `out/{}.txt`. The result is dropped, so any call will do as an argument.
        own.add_to(calls[0], template.item_path_templates)
    return calls


def _require_named(prepared: Prepared, own: _OwnFiles) -> None:
    """Raise PackError if an argument or an item names a file that the gate has withheld."""
    collector = prepared.collector
    named = {*own.named, *map(str, collector.argument_paths)} - own.shared
    withheld = named.intersection(collector.gate.withheld)
    collector.gate.require(filterfalse(collector.is_meant_to_lack, withheld))


def _copy_databases(files: _SentFiles, calls: list[plan.Call], staging: Path) -> databases.Copies:
    """Make one consistent copy of each SQLite database that has a journal. Raises PackError.

    Its auxiliary files, such as NAME-wal, are then not sent, so they are removed from the `calls`.
    """
    copies = databases.Copies([*files.in_tarball, *files.in_packs()], staging)
    if copies.superseded:
        for call in calls:
            superseded = [path for path in call.files if os.path.abspath(path) in copies.superseded]
            for path in superseded:
                del call.files[path]
    return copies


def _write_tarball(
    command: Command,
    prepared: Prepared,
    files: _SentFiles,
    database_copies: databases.Copies,
    plan_files: InputPaths,
    links: SharedLinks,
    outputs: Container[str],
    staging: Path,
) -> tuple[tarball.FolderSnapshot, unsent.Scan]:
    """Write the tarball and the list of the files that stay here, and tell the user what is sent.

    Return the tarball's contents and the scan for unsent files. A database whose copy is too large
    for the tarball moves to the packs.
    """
    program = command.program
    collector = prepared.collector
    submission = prepared.submission
    # A shell has no placeholders, and keeps only its own folder in step with the user's.
    project = None if command.is_shell else project_settings.top_of(collector.cwd)
    snapshot = _tarball_contents(prepared, files, project or collector.cwd)
    _give_variables(command, prepared, files, snapshot)
    files.linked += database_copies.into_tarball(snapshot)

    outside_tarball = [*files.in_packs(), *database_copies.superseded]
    own_folders = map(os.path.abspath, files.own.folders)
    # The job carries the names of the files that stay here, so that it can tell when it misses one.
    # A Slurm script's logs are not reported as missing.
    scan = unsent.Scan(
        snapshot,
        [collector.cwd],
        outside_tarball,
        submission.options_with_env,
        folders=own_folders,
        logs=command.logs,
        links=links,
        project=project,
        outputs=outputs,
    )
    if len(command.items or ()) > 1:
        scan.add_inputs({*files.own.files.values()}.difference(database_copies.superseded))
    # With a recipe (see `write_plan`), the plan is rebuilt when the job starts. That plan lists no
    # folders, so the tarball must create them.
    if plan.RECIPE in plan_files:
        snapshot.folders.update(Path(os.path.abspath(path)) for path in files.own.folders)
    links.add_to(snapshot)
    submission.notes += prepared.folders.notes(collector, scan)
    submission.unsent = scan.write(staging, collector, prepared.specs)
    submission.unsent_stamps = scan.stamps()
    submission.closed = scan.closed
    submission.notes += _notes_on_files(command, prepared, files, scan, plan_files)

    add_script(snapshot, staging)
    for path, built in prepared.own_files.items():
        if path != built and path.is_relative_to(snapshot.root):
            snapshot.substitutes[snapshot.name(path)] = built
    # A program that isn't executable, or has Windows line ends, is replaced by a corrected copy.
    if program.file in files.in_tarball and (runnable := runnable_copy(program, staging)):
        snapshot.substitutes[snapshot.name(collector.script)] = runnable
    # Let a Python program import the user's code from other folders, as it does here.
    job_path.add(snapshot, collector, prepared.found, staging)
    if program.is_python:
        # URLs in the script's header may hold passwords, and every member can read the tarball.
        snapshot.hide_header_urls(collector.script, staging)
    submission.versions = snapshot.write(staging / TARBALL) | database_copies.versions
    return snapshot, scan


def _give_variables(
    command: Command, prepared: Prepared, files: _SentFiles, snapshot: tarball.FolderSnapshot
) -> None:
    """Add the user's variables and those of a `.env` to the submission. Raises PackError."""
    sent = [*files.in_tarball, *files.in_packs()]
    has_code = command.program.is_python or packages.has_code(command, {*sent})
    # An installed program takes its items for data, and may name a `.env` only to exclude it.
    searched = sent if has_code else files.in_tarball
    code = job_code.code_of(words_of(command), [*map(str, prepared.code), *searched])
    mentioned = [*prepared.collector.hidden] if has_code else []
    if has_code and os.path.isfile(".env") and code.has(dotenvs.MENTION):
        mentioned.append(os.path.abspath(".env"))
    dotenvs.pass_on(prepared.submission, code, mentioned, {*sent}, snapshot)
    variables.inherit(prepared.submission, code)
    if Trait.PYTHON in prepared.submission.needs:
        prepared.submission.options["venv"] = own_python.add_venv(
            snapshot, code, prepared.submission.code
        )


def _notes_on_files(
    command: Command,
    prepared: Prepared,
    files: _SentFiles,
    scan: unsent.Scan,
    plan_files: InputPaths,
) -> Notes:
    """Return the notes that tell the user what is sent."""
    options = prepared.submission.options
    stdin = plan_files.get(plan.STDIN, "")
    if "dry-run" in options:
        return dry_run.listing(prepared, scan.sent, files.in_packs(), stdin)
    notes = sent_line.describe(files.labels, options, stdin)
    return notes + sent_line.for_shell(scan) if command.is_shell else notes


def _pack_contents(
    files: _SentFiles, plan_files: InputPaths, snapshot: tarball.FolderSnapshot
) -> InputPaths:
    """Return the own files, the plan and the linked files, by their names in the job's manifest.

    A machine places each linked file relative to the folder of the job's script, which is .grid in
    the tarball's root. If the working folder is `proj` in that root, ref.fa is therefore named
    "../proj/ref.fa". `manifest_name` escapes the "..".
    """
    own = {plan.input_name(name): path for name, path in files.own.files.items()}
    linked = {
        patterns.manifest_name(f"../{snapshot.name(Path(path))}"): path for path in files.linked
    }
    return own | plan_files | linked


def _list_paths(command: Command) -> list[str]:
    """Return the absolute paths of the files that list the command's items."""
    return [os.path.abspath(typed_paths.direct(source.file)) for source, _ in command.sources]


def _required_by(command: Command) -> list[str]:
    """Return the programs that a machine must have, without those that differ among the items."""
    program = command.program
    if command.items is None:
        return [*program.required]
    template = Template(program.words, command.headings)
    return [name for name in program.required if not template.varies(name)]


def _tarball_contents(prepared: Prepared, files: _SentFiles, top: Path) -> tarball.FolderSnapshot:
    """Return the tarball's contents, under a root above `top` and every file of any command.

    The root lies above all folders in the first argument of `FolderSnapshot`. Files in packs, such
    as an item ../../in/a.fq, need a place below the root too, so `parents` adds their folders.
    """
    own_files = files.own
    shared_folders = _shared_folders(prepared.collector)
    paths_above_cwd = [
        path for path in (*own_files.files, *own_files.folders) if path.startswith("..")
    ]
    parents = {
        os.path.dirname(os.path.abspath(path)) for path in (*own_files.shared, *paths_above_cwd)
    }
    return tarball.FolderSnapshot(
        [prepared.collector.cwd, top, *shared_folders, *prepared.found.path, *map(Path, parents)],
        map(Path, files.in_tarball),
        shared_folders,
        "after" in prepared.submission.options,
    )


def prepare(command: Command, options: JobOptions, staging: Path, recipient: Recipient) -> Prepared:
    """Take the steps of `pack_command` that a job with `--in-place` needs too. Raises PackError.

    A Python script brings its modules, and the packages, files and options in its header.
    """
    program = command.program
    cwd = Path.cwd()
    script = Path(program.file) if program.file else cwd / NO_SCRIPT
    collector = FileCollector(cwd, script, show=recipient.show, is_command=True)
    script_imports = imports.Imports()
    text = ""
    header = script_header.Header(exists=False)
    if program.is_python:
        text, tree = imports.parse(script)
        header = script_header.read(script, text)
    job_options, specs = with_header(header, options, script.parent, is_shell=command.is_shell)
    collector.is_meant_to_lack = Without(job_options).covers
    collector.gate = gate_for(job_options, specs, staging)
    # The plan has the content of the files that list the items.
    lists = _list_paths(command)
    collector.gate.require(filter(os.path.isfile, lists))
    if program.is_python:
        script_imports = imports.walk(tree, collector, declared_by(header, options))
    _check_kind(script, script_imports.uses_grid, options, job_options)
    folders = NamedFolders(job_options)
    inputs.check(specs, folders.walk)
    recipient.show("Choosing the job's packages")
    wanted = Wanted(Path(os.path.relpath(script)), header, options, script_imports)
    wanted.is_shell = command.is_shell
    if program.is_python:
        make_editable = packages.of_script(command, wanted, script_imports, collector, specs)
    else:
        script_imports.programs = packages.of_command(command, wanted, specs)
        make_editable = editable.convert if command.is_shell else editable.convert_if_possible
    shipment = pack_packages(
        wanted,
        staging,
        peers_index=recipient.peers_index,
        show=recipient.show,
        make_editable=make_editable,
    )

    # The plan has the commands, so a batch job's `argv` is free to list the required programs.
    has_python = script_imports.programs.get("missing") == []
    provided = (*own_python.PYTHONS, "uv") if has_python else ()
    required_programs = [name for name in _required_by(command) if name not in provided]
    name = str(job_options.get("name") or command.name)
    submission = assemble(name, SCRIPT, required_programs, job_options, shipment, staging)
    submission.notes += [
        *script_imports.notes,
        *packages.about_environment(program, shipment.has_conda),
    ]
    submission.kind = JobKind.COMMANDS
    source_words = [
        word for source, _ in command.sources for word in (source.option, *source.texts)
    ]
    arguments = [*program.words[1:], *source_words]
    submission.arguments = arguments_text(arguments, job_options)
    submission.arguments_hash = arguments_hash(arguments, job_options)
    submission.needs.append(Trait.COMMANDS)
    if has_python:
        submission.needs.append(Trait.PYTHON)
    if "resumable" in options:
        submission.needs.append(Trait.RESUMABLE)
    code_files = [script, *script_imports.files] if program.file else []
    return Prepared(
        text,
        collector,
        script_imports,
        code_files,
        specs,
        submission,
        shipment.has_conda,
        folders,
        own_files=shipment.own_files,
    )


def _check_kind(
    script: Path, uses_grid: bool, options: JobOptions, job_options: JobOptions
) -> None:
    """Refuse what a command can't do. `job_options` has the header's options too."""
    if uses_grid and "resumable" in options:
        raise PackError(
            f"{script.name} imports grid, but a program with --resumable can't make calls",
            "leave out --resumable, and save the script's state with grid.checkpoint",
        )
    if uses_grid:
        raise PackError(
            f"{script.name} imports grid, so it can't run once for each item",
            "have the script call grid.map, and submit it by itself",
        )
    if "resumable" in options and job_options.get("verify", "none") != "none":
        raise PackError(
            "--verify can't check a program with --resumable, whose result depends on where it "
            "was interrupted",
            "leave out one of the two",
        )


def _about_conda(shell_code: str, has_conda: bool) -> Notes:
    """Return a warning if a shell script activates a conda environment that the job won't get."""
    if has_conda or not (line := ACTIVATES.search(shell_code)):
        return []
    return [
        warning_note(
            f"`{line[1]}` needs conda on each machine: to send the packages with the job, type "
            "conda env export --from-history > environment.yml, and add -r environment.yml"
        )
    ]


def _split_by_size(
    prepared: Prepared, sent_labels: list[str], item_path_templates: list[str]
) -> tuple[Sizes, list[str]]:
    """Return the shared files that go into the tarball, and those that are too large for it.

    The files of `--file`, the program's code, and files that are arguments are sent at any size.
    A file that a script merely mentions is sent only if it fits. `item_path_templates` are the
    command's paths with placeholders, such as "in/{}.fq". A description of the automatically chosen
    files is appended to `sent_labels`. Raises PackError.
    """
    collector = prepared.collector
    notes = prepared.submission.notes
    walk = prepared.folders.walk
    explicit_files = inputs.find(prepared.specs, collector.cwd, notes, collector.gate, walk)
    relative_files = inputs.placed(explicit_files)
    if absolute := [path for path in explicit_files.values() if path not in relative_files]:
        raise PackError(
            f"a command can't open {absolute[0]} on another machine",
            credentials.objection(absolute[0])
            or "give --file a relative path, or share the folder with: grid set --share",
        )
    in_packages = (str(path) for path, file in prepared.own_files.items() if path == file)
    admitted = filter(collector.gate.admits, filterfalse(collector.is_meant_to_lack, in_packages))
    sizes = relative_files | tarball.sizes_of([*prepared.code, *admitted])
    # Fill the tarball with the required files first, then with the mentioned ones, and then with
    # the shared libraries that any of them need. `add_libraries` also extends both lists of groups.
    in_tarball, free_bytes = tarball.fit(sizes, tarball.BYTES_MAX)
    mentioned_files, sent_groups, omitted_groups = collector.choose(free_bytes, sizes)
    too_large = dict.fromkeys(sorted(sizes.keys() - in_tarball))
    mentioned_files += add_libraries(
        collector, {*in_tarball, *mentioned_files}, too_large, sent_groups, omitted_groups, notes
    )
    # Decide about each group that did not fit.
    for group in omitted_groups:
        # An argument of the command is certainly needed, so it goes into packs.
        if Path(group.path) in collector.argument_paths:
            paths = inputs.expand(group.path, collector.cwd, notes, walk)
            too_large |= dict.fromkeys(filter(collector.gate.admits, paths))
            sent_groups.append(group)
        # A folder that the command lists would silently look empty. That is an error, unless the
        # user has chosen the files with `--file`.
        elif group.is_listed and not explicit_files:
            raise too_large_error("the command names", group)
        # Any other group gets a warning. The exception is `in/*.fq` beside the template `in/{}.fq`,
        # whose files reach their commands as own files anyway. The collector widens such a pattern
        # to a group for the whole folder, labelled "in/". The pattern itself is then the `label` of
        # the group's `fallback`, the smaller group that has only the matching files.
        elif (group.fallback or group).label not in (
            each.replace("{}", "*") for each in item_path_templates
        ):
            notes.append(
                warning_note(
                    f"too large to send automatically: {auto_files.listed([group])}; "
                    + how_to_send([group], "to send it, ")
                )
            )
    if sent_groups:
        sent_labels.append(auto_files.listed(sent_groups))
    tarball_files = {path: sizes[path] for path in in_tarball} | tarball.sizes_of(mentioned_files)
    return tarball_files, [path for path in too_large if path not in tarball_files]


def _shared_folders(collector: FileCollector) -> set[Path]:
    """Return the folders that exist for every command, even if none of their files is sent.

    These are the folders that the command names, and the empty folders in the working folder. A
    program may expect to write into those without being told. The names in a home folder stay
    here, so its empty folders don't count.
    """
    named = {Path(auto_files.fixed_prefix(pattern)) for pattern in collector.groups}
    entries = () if inputs.holds_home(collector.cwd) else collector.cwd.iterdir()
    empty = {
        path
        for path in entries
        if not path.name.startswith(".") and os.path.isdir(path) and _is_empty(path)
    }
    return {*collector.folders, *filter(os.path.isdir, named), *empty}


def _is_empty(folder: Path) -> bool:
    try:
        with os.scandir(folder) as entries:
            return all(entry.name.startswith(".") for entry in entries)
    except OSError:
        return False


def runnable_copy(program: Program, staging: Path) -> Path | None:
    """Return a copy of the program that will run, or None if the program runs as it is."""
    copy = staging / "program"
    if not program.interpreter and not os.stat(program.file).st_mode & stat.S_IXUSR:
        shutil.copy2(program.file, copy)
        copy.chmod(copy.stat().st_mode | stat.S_IXUSR)
    elif is_shell_script(program) and programs.first_line(program.file).endswith(b"\r\n"):
        text = Path(program.file).read_bytes().removeprefix(b"\xef\xbb\xbf")
        copy.write_bytes(text.replace(b"\r\n", b"\n"))
        shutil.copystat(program.file, copy)
    else:
        return None
    return copy


class _OwnFiles:
    """Finds each command's own files. Paths are relative to the working folder."""

    def __init__(self, shared: set[str], collector: FileCollector, walk: inputs.Walk) -> None:
        """`collector.hidden` gets the absolute paths of the dotfiles that the commands name."""
        self.files: dict[str, str] = {}
        """Maps the own files of all commands to their absolute paths."""
        self.folders: set[str] = set()
        """The folders that are created for single commands, such as `out` for `out/{}.txt`."""
        self.shared = shared
        """The absolute paths of the files that every command sees."""
        self.named: OrderedSet = {}
        """The absolute paths of the files that are named themselves, and not by their folder."""
        self._cwd = os.getcwd()
        self._count = 0
        """The number of own files so far. A file counts each time that a command names it."""
        self._collector = collector
        self._walk = walk

    def add_to(self, call: plan.Call, words: Iterable[str], paths: Iterable[str] = ()) -> plan.Call:
        """Return `call` with the files and folders that `words` name, and add them to `self.files`
        and `self.folders`.

        A folder's content is sent too, unless its word ends with "/.". For a word that names no
        file, only the folder above it is created, because the word may name an output. `paths` are
        the absolute paths of further files.
        """
        files: dict[str, int] = {}
        folders: OrderedSet = {}
        for path in paths:
            name = path.removeprefix(f"{self._cwd}/")
            self._add(os.path.relpath(path) if name == path else name, files)
        for word in filter(None, words):
            path = os.path.normpath(word)
            if os.path.isabs(path):
                continue
            if patterns.is_hidden(path, os.path.isfile(path)):
                if os.path.exists(path):
                    self._collector.hidden[os.path.abspath(path)] = None
                continue
            is_folder = os.path.isdir(path)
            folder = path if is_folder else os.path.dirname(path)
            # "." and ".." exist anyway, and naming them must not send all that they hold.
            if os.path.basename(folder).strip(".") and os.path.isdir(folder):
                folders[folder] = None
            if os.path.isfile(path):
                self.named[os.path.abspath(path)] = None
                self._add(path, files)
            elif folder in folders and is_folder and not word.endswith("/."):
                for name, _ in self._walk(path, None):
                    self._add(os.path.join(path, name), files)
        self.folders.update(folders)
        return call._replace(files=files, folders=[*folders])

    def _add(self, path: str, files: dict[str, int]) -> None:
        """Record a file in `files` and in `self.files`, unless it is shared."""
        absolute_path = os.path.normpath(f"{self._cwd.rstrip('/')}/{path}")
        if absolute_path in self.shared or not self._collector.gate.admits(absolute_path):
            return
        self._count += 1
        if self._count > inputs.FILES_MAX:
            raise PackError(
                f"the commands name more than {inputs.FILES_MAX:,} input files",
                "send the files that they share with --file",
            )
        files[path] = os.stat(path).st_mode & 0o777 | stat.S_IRUSR
        self.files[path] = absolute_path
