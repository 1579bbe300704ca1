"""Packs a script into a submission, which holds everything that its job needs on other machines.

`grid submit` calls `pack` in the command's own process. The tarball and the input files are written
to a staging folder. The peer takes the files from there when it accepts the job.

A file travels in one of two ways. Code and small data go into the *tarball*, which every machine
unpacks. Larger data goes into *packs*, which are blobs that the job's *manifest* lists by file
name. A pack is sent again only if it has changed.

Files are selected in three ways. The script imports them, the user names them with `--file`, or
they are sent *automatically*, because a string in the code or an argument mentions them. A
`FileCollector` gathers those mentions, as one `Group` of files for each path or pattern.

For example, `grid submit --file big.parquet job.py`, where job.py imports util and opens "a.json":

    job.py, util.py    the script and its import    tarball
    a.json             mentioned in the code        tarball
    big.parquet        named with `--file`          a pack
    notes.txt          none of these                not sent

`pack` has the steps. `prepare` does the first one, and `_divide_files` decides where a file goes.

This module guarantees three things:

- A problem with the script, its options or its imports is reported in one line, before anything is
  sent.
- The same script, options and input files give the same staged files, byte for byte.
- Input files are streamed, so memory use does not grow with their size.
"""

from __future__ import annotations

import ast
import dataclasses
import os
from collections.abc import Container, Iterable
from functools import partial
from pathlib import Path

from grid.ipc import patterns, script_header
from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing import (
    auto_files,
    cells,
    checks,
    credentials,
    databases,
    dotenvs,
    downloads,
    dry_run,
    editable,
    implied,
    imports,
    inputs,
    job_code,
    job_path,
    libraries,
    own_python,
    project_settings,
    sent_line,
    tarball,
    unsent,
    variables,
    whole_project,
)
from grid.packing.auto_files import FileCollector, Group
from grid.packing.job_options import with_header
from grid.packing.named_folders import NamedFolders
from grid.packing.own_code.runnable import Runnable
from grid.packing.packages.choose import Wanted, declared_by
from grid.packing.packages.shipment import pack_packages
from grid.packing.prepared import Prepared
from grid.packing.shared_links import SharedLinks
from grid.packing.staging import NOBODY, Recipient, stage
from grid.packing.submission import TARBALL, Submission, assemble
from grid.packing.terms import FileSpec, InputPaths, JobOptions, Notes, Sizes, UnsentError
from grid.packing.without import Without

__all__ = ["PackError", "Submission", "pack"]

LAUNCHERS = ".grid/bin"
"""The folder in the tarball for the script of a Python tool."""


def pack(
    script: str | os.PathLike[str],
    args: Iterable[str],
    options: JobOptions,
    staging: Path,
    *,
    option_names: Container[str] = (),
    module: Runnable | None = None,
    recipient: Recipient = NOBODY,
) -> Submission:
    """Check the script, resolve its packages, and write its files to the folder `staging`.

    `options` are the options from the command line. They override those in the script's header
    comment, except that "files", "with" and "requirements" of both apply, and "env" is merged.
    `option_names` lists the options of `grid submit`, such as "--verify", so that the user can be
    warned if one of them appears in `args`. If the job is run with `-m`, then `script` is the file
    of `module`. `recipient` has the callbacks that show progress, and that ask this machine's peer
    which packs it has already.

    Raises PackError if the script can't be submitted as it is.
    """
    # 1. Find the imports, the packages, and the paths that the code and its arguments mention.
    prepared = prepare(Path(script), args, options, staging, recipient, module)
    recipient.show("Finding the job's files")
    collector, source_files, specs = prepared.collector, prepared.code, prepared.specs
    submission, launcher, script_path = prepared.submission, prepared.launcher, collector.script
    notes = submission.notes
    _take_arguments(prepared, option_names)

    # 2. Expand the `--file` options, and divide all files between the tarball and the packs.
    # `input_files` maps names in the manifest to paths. `input_sizes` covers only those that have a
    # place relative to the script, unlike /data/a.csv, since only they can go into the tarball.
    input_files = inputs.find(
        specs, script_path.parent, notes, collector.gate, prepared.folders.walk
    )
    input_sizes = inputs.placed(input_files)
    _warn_if_unseeded(prepared)

    sent_descriptions: list[str] = []
    tarball_contents, pack_files = _divide_files(
        collector, source_files, input_sizes, sent_descriptions, submission
    )
    sent = [*map(str, sorted(tarball_contents.files)), *pack_files]
    code = job_code.code_of([*submission.argv, prepared.text], [*source_files, *sent])
    dotenvs.pass_on(submission, code, collector.hidden, {*sent}, tarball_contents)
    variables.inherit(submission, code)
    # 3. A SQLite file may be incomplete without its WAL, so send a consistent copy in place of
    # both. A copy that turns out too large moves from the tarball to the packs.
    database_copies = databases.Copies(
        [*map(str, tarball_contents.files), *pack_files, *input_files.values()], staging
    )
    pack_files |= database_copies.into_tarball(tarball_contents)
    # 4. List the files that stay behind. The WALs of step 3 count as sent.
    sent_apart = [*pack_files, *database_copies.superseded]
    scan = _list_unsent(prepared, tarball_contents, sent_apart, staging, recipient)
    notes += _notes_on_sent(prepared, scan, sent_descriptions, options)
    # 5. Complete and write the tarball. It gets files that recreate the user's import path. URLs in
    # the script's header are blanked, because all members could read a password in them.
    job_path.add(tarball_contents, collector, prepared.found, staging)
    tarball_contents.hide_header_urls(script_path, staging)
    script_name = (
        add_launcher(tarball_contents, launcher) if launcher else tarball_contents.name(script_path)
    )
    submission.versions = tarball_contents.write(staging / TARBALL) | database_copies.versions
    submission = dataclasses.replace(
        submission,
        script=script_name,
        cwd=tarball_contents.name(collector.cwd),
        lay_out=_must_lay_out(collector, pack_files),
        models=inputs.models(specs),
        platforms=libraries.platforms([*tarball_contents.files, *input_sizes]),
    )
    # 6. Write the packs and the manifest.
    if specs or pack_files:
        files = database_copies.among_inputs(
            _by_manifest_name(input_files, pack_files, (tarball_contents.root / script_name).parent)
        )
        add_inputs(submission, files, staging, recipient)
    return submission


def _notes_on_sent(
    prepared: Prepared, scan: unsent.Scan, sent_descriptions: list[str], options: JobOptions
) -> list[str]:
    stdin = prepared.submission.options.get("stdin", "")
    if "dry-run" in options:
        return [*dry_run.listing(prepared, scan.sent, (), stdin)]
    return [*sent_line.describe(sent_descriptions, options, stdin)]


def _take_arguments(prepared: Prepared, option_names: Container[str]) -> None:
    """Note the paths among the script's arguments, and warn of misplaced options."""
    collector, submission = prepared.collector, prepared.submission
    for word in submission.argv:
        collector.take_argument(word)
    prepared.folders.complete(collector, collector.argument_paths)
    words = dict.fromkeys(word.partition("=")[0] for word in submission.argv)
    # Warn of an option of `grid submit` among the arguments. The check reads the script to see
    # whether the option is its own, so it is skipped for an installed tool or module.
    if collector.script in prepared.code:
        checks.check_misplaced(
            [word for word in words if word in option_names], prepared.code, submission.notes
        )


def _list_unsent(
    prepared: Prepared,
    tarball_contents: tarball.FolderSnapshot,
    sent_apart: list[str],
    staging: Path,
    recipient: Recipient,
) -> unsent.Scan:
    """List the files that stay behind, by which the job notices that it misses one.

    `sent_apart` has the files that count as sent although the tarball lacks them.
    """
    collector, submission = prepared.collector, prepared.submission
    # `collector.bases` are the working folder, the script's, and those of the user's other code.
    links = SharedLinks(collector, submission, recipient.members)
    scan = unsent.Scan(
        tarball_contents,
        collector.bases,
        sent_apart,
        submission.options_with_env,
        links=links,
        project=project_settings.top_of(collector.cwd),
        outputs=downloads.recorded(recipient.home) if "as-is" in submission.options else (),
    )
    links.add_to(tarball_contents)
    submission.notes += prepared.folders.notes(collector, scan)
    submission.unsent = scan.write(staging, collector, prepared.specs)
    submission.unsent_stamps = scan.stamps()
    submission.closed = scan.closed
    return scan


def _warn_if_unseeded(prepared: Prepared) -> None:
    """Warn if the script seeds a random generator although the job has no `--seed`."""
    submission = prepared.submission
    # With `--as-is`, a pool's calls inherit the seed as they do at home.
    is_unseeded = "seed" not in submission.options and "as-is" not in submission.options
    if is_unseeded and script_header.seeds_generator(prepared.text):
        submission.notes.append(script_header.UNSEEDED)


def prepare(
    path: Path,
    args: Iterable[str],
    options: JobOptions,
    staging: Path,
    recipient: Recipient,
    module: Runnable | None,
) -> Prepared:
    """Find a job's imports and packages. Raises PackError.

    This is the part of `pack` that is needed even with `--in-place`, where the job runs in a shared
    folder. It serves four kinds of job, of which `--as-is` runs an unmodified program:

        the user typed       `module`   `is_installed`   the source that is parsed
        job.py, job.ipynb    None       False            that file
        -m mine.fit          set        False            mine/fit.py
        -m pytest            set        True             none
        --as-is -- pylint    set        True             its `launcher`, .venv/bin/pylint

    Installed code reaches other machines as a package. Its `script_path` is only a label, such as
    "-m pytest" in the working folder, so it is left out of `source_files`.
    """
    is_installed = module is not None and module.is_installed
    launcher = module.tool if module else None
    argv = list(args)
    text, tree = (
        ("", ast.parse("")) if is_installed and not launcher else _read_script(launcher or path)
    )
    header = script_header.read(path, text)
    merged_options, specs = with_header(header, options, path.absolute().parent)
    script_path = path.resolve() if module is None else module.script
    collector = FileCollector(
        Path.cwd(), script_path, module.name if module and not launcher else ""
    )
    collector.show = recipient.show
    collector.is_meant_to_lack = Without(merged_options).covers
    for value in merged_options["env"].values():
        collector.note_named(value)
    collector.gate = gate_for(merged_options, specs, staging)
    script_imports = imports.walk(tree, collector, declared_by(header, options), module)
    recipient.show("Choosing the job's packages")
    folders = NamedFolders(merged_options)
    inputs.check(specs, folders.walk)
    source_files = (
        list(script_imports.files) if is_installed else [script_path, *script_imports.files]
    )
    # Errors suggest a command line, which must say "-m mine.fit" and not the module's path.
    typed = collector.typed if module else ""
    implied_packages = _implied_by(script_path, source_files)
    wanted = Wanted(
        path, header, options, script_imports, implied_packages, typed=typed, runs_script=True
    )
    wanted.code = job_code.code_before_files(
        [*argv, text], source_files, collector, specs, is_whole=is_installed and "as-is" in options
    )
    # We can't see what installed code will import, so it may need any of the user's packages.
    wanted.loads_any = is_installed or own_python.loads_any(job_code.code_of([text], source_files))
    shipment = pack_packages(
        wanted,
        staging,
        peers_index=recipient.peers_index,
        show=recipient.show,
        make_editable=partial(editable.convert_for_script, foreign=script_imports.foreign),
    )
    name = str(merged_options.get("name") or (module or path).name)
    submission = assemble(name, str(script_path), argv, merged_options, shipment, staging)
    submission.notes += script_imports.notes
    _note_calls(submission, script_imports, options, merged_options)
    return Prepared(
        text,
        collector,
        script_imports,
        source_files,
        specs,
        submission,
        shipment.has_conda,
        folders,
        launcher,
    )


def _implied_by(script_path: Path, source_files: list[Path]) -> list[str]:
    """Return the packages that `grid.sql` and notebooks need, and the script doesn't import."""
    implied_packages = implied.requirements(source_files)
    if script_path.suffix == ".ipynb":
        implied_packages += cells.REQUIREMENTS
    return implied_packages


def _note_calls(
    submission: Submission, found: imports.Imports, options: JobOptions, merged_options: JobOptions
) -> None:
    """Note whether the script uses the grid, and whether it must wait for a machine if not."""
    submission.uses_grid = found.uses_grid
    if not (found.may_call or "as-is" in options):
        submission.makes_no_calls = True
        submission.queues = any(map(merged_options.get, ("gpus", "gpu-memory", "tags")))


def gate_for(options: JobOptions, specs: list[FileSpec], staging: Path) -> credentials.Gate:
    """Return a job's gate. Raises PackError if the gate withholds the file of `--stdin`."""
    gate = credentials.Gate(specs)
    # A pipe's content lies in `staging`. It has no name that `--file` could give.
    if (stdin := options.get("stdin")) and Path(stdin).parent != staging:
        gate.require([stdin])
    return gate


def add_launcher(tarball_contents: tarball.FolderSnapshot, launcher: Path) -> str:
    """Add a Python tool's script to the tarball, and return its name there."""
    name = f"{LAUNCHERS}/{launcher.name}"
    tarball_contents.substitutes[name] = launcher
    return name


def add_project(
    collector: FileCollector,
    in_tarball: list[str],
    pack_files: Iterable[str],
    submission: Submission,
) -> Sizes:
    """Return the files that `--as-is` adds to those `in_tarball` and the `pack_files`.

    They all go into the tarball, so that the job may change them. Raises PackError.
    """
    if "as-is" not in submission.options:
        return {}
    room = tarball.BYTES_MAX - sum(map(os.path.getsize, in_tarball))
    stand_ins = filter(dotenvs.is_dotenv, submission.options.get("dotenvs", ()))
    sent = {*in_tarball, *pack_files, *stand_ins}
    is_dry_run = "dry-run" in submission.options
    files, lines = whole_project.choose(collector, sent, room, is_dry_run=is_dry_run)
    submission.notes += lines
    submission.project = [*files]
    return files


def add_inputs(
    submission: Submission, files: InputPaths, staging: Path, recipient: Recipient
) -> None:
    """Stage the submission's models and `files`, which maps names in the manifest to paths.

    Raises PackError.
    """
    if "dry-run" in submission.options:
        return
    if submission.models:
        from grid.packing.models.attach import attach

        files |= attach(submission, staging, recipient.show)
    stage(submission, files, staging, recipient)


def _by_manifest_name(
    input_files: InputPaths, pack_files: Iterable[str], script_folder: Path
) -> InputPaths:
    """Return the files that go into packs, by their names in the manifest.

    The `pack_files` are named relative to `script_folder`. Of the `--file` inputs in `input_files`,
    those are added that have no path relative to the script, such as /data/a.csv, because
    `_divide_files` has not seen them.
    """
    prefix = f"{script_folder}/"
    path_by_name = {name: path for name, path in input_files.items() if not inputs.has_place(name)}
    for path in pack_files:
        # The shortcut saves seconds for a large data set.
        name = (
            path.removeprefix(prefix)
            if path.startswith(prefix)
            else os.path.relpath(path, script_folder)
        )
        path_by_name[patterns.manifest_name(name)] = path
    return path_by_name


def _divide_files(
    collector: FileCollector,
    source_files: Iterable[Path],
    input_sizes: Sizes,
    sent_descriptions: list[str],
    submission: Submission,
) -> tuple[tarball.FolderSnapshot, Sizes]:
    """Divide the job's files among the tarball, the packs, and those that are not sent.

    `source_files` has the script, its local modules and the data files of local packages.
    `input_sizes` has the sizes of the `--file` inputs that have a path relative to the script.

    Return the tarball's contents, and the sizes of the files that go into packs.
    Two arguments are changed: `sent_descriptions` gains a phrase that lists the
    automatically sent files, and `submission` gains notes.

    The room in the tarball is given out in this order:

                                            if they don't fit
        1. code files                       PackError is raised
        2. `--file` inputs                  they go into packs
        3. data files of local packages     they are omitted, with a note
        4. files that the code mentions     likewise, but PackError if the script lists them
        5. shared libraries                 they are omitted, with a note
        6. the project, with `--as-is`      they are omitted, with a note

    In steps 2 and 4, data beyond about 1 MiB is *bulky* and goes into packs even if it fits.
    Otherwise each edit of the script would send it again.
    """
    notes = submission.notes
    # Steps 1 to 3 choose `priority_files`. `fit` returns the files that fit and the room left.
    code = {path for path in source_files if path.suffix in inputs.CODE or path == collector.script}
    room = tarball.BYTES_MAX - sum(map(os.path.getsize, code))
    if room < 0:
        largest = max(code, key=os.path.getsize)
        raise PackError(
            f"the script and its local modules are more than {tarball.BYTES_MAX >> 20} MiB",
            f"the largest is {os.path.relpath(largest)}: "
            "move data out of the code, and send it with --file",
        )
    bulky = inputs.bulky(input_sizes, collector.script.parent)
    tarball_inputs, room = tarball.fit(
        {path: input_sizes[path] for path in input_sizes.keys() - bulky}, room
    )
    package_data, room = tarball.fit(tarball.sizes_of({*source_files} - code), room)
    priority_files = {*map(str, code), *tarball_inputs, *package_data}
    # Steps 4 to 6 choose `automatic_files`, the rest of the tarball. `included` and `omitted` are
    # the groups that did and didn't fit.
    automatic_files, included, omitted = collector.choose(room, {*priority_files, *input_sizes})
    mentioned_sizes = tarball.sizes_of(automatic_files)
    bulky = inputs.bulky(mentioned_sizes, collector.script.parent)
    automatic_files = [path for path in automatic_files if path not in bulky]
    # The packs take the inputs that step 2 left over, and the bulky files of step 4.
    pack_files = {path: size for path, size in input_sizes.items() if path not in priority_files}
    pack_files |= {path: mentioned_sizes[path] for path in sorted(bulky)}
    automatic_files += add_libraries(
        collector, {*priority_files, *automatic_files}, input_sizes, included, omitted, notes
    )
    automatic_files += add_project(
        collector, [*priority_files, *automatic_files], pack_files, submission
    )
    # Tell the user what is sent and what is not.
    if included:
        sent_descriptions.append(auto_files.listed(included))
    _report_omitted(collector, omitted, source_files, {*priority_files, *pack_files}, notes)
    files = [*priority_files, *automatic_files]
    # The tarball's root will lie above all these folders. Those of `pack_files` count too, because
    # such files are placed into the same tree.
    folders = [*collector.bases, project_settings.top_of(collector.cwd)]
    folders += [*map(Path, {*map(os.path.dirname, (*files, *pack_files))})]
    omitted_folders = sorted({Path(group.path) for group in omitted if os.path.isdir(group.path)})
    # The third argument lists folders to create even if they stay empty. A job with `--after`
    # inherits other jobs' files, which may lie anywhere, so its tarball's root is that of the disk.
    tarball_contents = tarball.FolderSnapshot(
        folders,
        map(Path, files),
        [*collector.folders, *omitted_folders],
        "after" in submission.options,
    )
    return tarball_contents, pack_files


def _report_omitted(
    collector: FileCollector,
    omitted: list[Group],
    source_files: Iterable[Path],
    sent: set[str],
    notes: list[str],
) -> None:
    """Complete `omitted` and add a note on it. Raises PackError if the script lists such files."""
    for group in omitted:
        # `is_listed` means that the script lists the files, as with `glob`. Opening a missing file
        # fails, but a listing would just be empty, and the script would silently give a wrong
        # result.
        if group.is_listed and not collector.is_meant_to_lack(group.path):
            raise too_large_error("the script lists the files in", group)
    # Data files of local packages that found no room count as omitted too.
    handled_paths = {*sent, *(each.path for each in omitted)}
    left = sorted({path for path in source_files if str(path) not in handled_paths})
    omitted += [Group(str(path), collector.shown(path), tarball.sizes_of([path])) for path in left]
    if omitted:
        remedy = how_to_send(omitted[: auto_files.SHOWN_MAX], "to send it, ")
        notes.append(f"too large to send automatically: {auto_files.listed(omitted)}; {remedy}")


def too_large_error(beginning: str, group: Group) -> UnsentError:
    """Return the error for a job that surely needs a group which doesn't fit."""
    path = os.path.abspath(group.label)
    return UnsentError(
        f"{beginning} {auto_files.listed([group])}, which is too large to send automatically",
        how_to_send([group]),
        {path: path},
    )


def how_to_send(groups: Iterable[Group], beginning: str = "") -> str:
    """Return `beginning` and the options that send the groups, or the reasons not to send them."""
    options = []
    objections = []
    for group in groups:
        label = group.label.rstrip("/")
        if objection := credentials.objection(os.path.abspath(label)):
            objections.append(f"don't send {label}: {objection}")
        else:
            options.append(command("--file", label))
    suggestions = [f"{beginning}add {' '.join(options)}"] if options else []
    return "; ".join([*suggestions, *objections])


def add_libraries(
    collector: FileCollector,
    in_tarball: set[str],
    input_paths: Iterable[str],
    included: list[Group],
    omitted: list[Group],
    notes: Notes,
) -> list[str]:
    """Return the shared libraries that the job needs, as far as they fit beside `in_tarball`.

    Those that fit are added to `included`, and the others to `omitted`.
    """
    library_paths = libraries.neighbours(
        [*in_tarball, *input_paths], collector.cwd, notes, collector.groups
    )
    if not library_paths:
        return []
    sizes = tarball.sizes_of(path for path in library_paths if collector.gate.admits(path))
    fitting_paths, _ = tarball.fit(sizes, tarball.BYTES_MAX - sum(map(os.path.getsize, in_tarball)))
    for path, size in sizes.items():
        group = Group(path, collector.shown(path), {path: size})
        (included if path in fitting_paths else omitted).append(group)
    return fitting_paths


def _must_lay_out(collector: FileCollector, pack_files: Sizes) -> bool:
    """Return whether the `pack_files` must be at their paths before a task starts.

    If together they are within the tarball's size limit, we have every machine download them, so
    that the script finds them just as if they were in the tarball.

    Beyond that size, the download is skipped if the script reaches every file only through
    `grid.files` or `grid.sql`, which fetch on demand. A file that neither covers, or that the code
    also mentions elsewhere, may be passed to a plain `open`.
    """
    if sum(pack_files.values()) <= tarball.BYTES_MAX:
        return bool(pack_files)
    # `is_input` marks a path or pattern that the script reads only through those two functions.
    on_demand_patterns = [path for path, group in collector.groups.items() if group.is_input]
    direct_patterns = [path for path, group in collector.groups.items() if not group.is_input]

    def covers(pattern: str, path: str) -> bool:
        return path == pattern or path.startswith(auto_files.fixed_prefix(pattern) + "/")

    return any(
        not any(covers(pattern, path) for pattern in on_demand_patterns)
        or any(covers(pattern, path) for pattern in direct_patterns)
        for path in pack_files
    )


def _read_script(path: Path) -> tuple[str, ast.Module]:
    """Return the script's text and syntax tree. Raises PackError."""
    if not path.exists():
        raise PackError(
            f"no such script: {path}",
            "the script comes after the options: grid submit [OPTIONS] job.py [ARGS]",
        )
    if not path.is_file():
        raise PackError(f"{path} is not a file", "give the path of the script's file")
    return ("", cells.parse(path)) if path.suffix == ".ipynb" else imports.parse(path)
