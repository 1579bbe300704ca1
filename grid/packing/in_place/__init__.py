"""Packs a job that works in the user's own folder, which the machines share (`--in-place`).

To *pack* a job is to turn a command line into a `Submission`, whose files are written to a
`staging` folder. Normally, a tarball carries the user's code to the other machines. With
`--in-place`, they all see the user's folder, on NFS for example, so none of the user's files is
sent. The job carries only its packages, its Hugging Face models, its stdin and, for a batch job (a
job of shell commands), the list of commands, called the *plan*. Its tarball has only the files that
the grid generates.

A Slurm script is the exception. sbatch runs the text that was submitted, and users count on that
when they rewrite one file for each job, so such a script is sent with the job.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path

from grid.api.commands import plan
from grid.ipc.errors import PackError
from grid.ipc.phrases import first_few
from grid.packing import inputs, job_code, job_path, variables
from grid.packing.auto_files import FileCollector
from grid.packing.commands import hidden_paths, plans
from grid.packing.commands import pack as commands
from grid.packing.commands.command import Command
from grid.packing.commands.mentions import mentions_of, words_of
from grid.packing.commands.programs import is_shell_script
from grid.packing.own_code.runnable import Runnable
from grid.packing.pack import add_inputs, add_launcher, prepare
from grid.packing.prepared import Prepared
from grid.packing.shared_links import SharedLinks
from grid.packing.staging import Recipient
from grid.packing.submission import TARBALL, Submission
from grid.packing.tarball import FolderSnapshot
from grid.packing.terms import InputPaths, JobOptions, Notes
from grid.protocol.job import InPlace
from grid.storage.blobs.manifest import Manifest


class _InPlaceSnapshot(FolderSnapshot):
    """A tarball that has none of the user's files, and names them by their own paths."""

    def __init__(self) -> None:
        super().__init__([Path("/")], (), ())

    def name(self, path: Path) -> str:
        return str(path)


@dataclasses.dataclass
class InPlacePacker:
    """Packs one job. The fields are the arguments of `grid.packing.pack.pack`."""

    options: JobOptions
    staging: Path
    recipient: Recipient

    def script(self, path: Path, args: list[str], module: Runnable | None) -> Submission:
        """Return the submission of a Python job. Raises PackError."""
        prepared = prepare(path, args, self.options, self.staging, self.recipient, module)
        prepared.submission.notes += _note_outside_code(prepared.code)
        _inherit_variables(prepared, [*args, prepared.text], prepared.collector)
        snapshot = _InPlaceSnapshot()
        # A job that runs an installed Python tool is started through that tool's script.
        if prepared.launcher:
            prepared.submission.script = add_launcher(snapshot, prepared.launcher)
        return self._finish(prepared, snapshot, {})

    def command(self, command: Command) -> Submission:
        """Return the submission of a batch job. Raises PackError."""
        program = command.program
        staging = self.staging
        prepared = commands.prepare(command, self.options, staging, self.recipient)
        submission = prepared.submission
        _inherit_variables(prepared, words_of(command), mentions_of(command))
        calls = [*plans.calls_of(command)]
        links = SharedLinks(prepared.collector, submission, self.recipient.members)
        if not program.is_python:
            hidden_paths.check(calls, prepared, links)
        files = {}
        # Only a Slurm script has `adjust`, which applies its settings to each command. Send a copy
        # of such a script, and make each command run that copy.
        if command.adjust and is_shell_script(program):
            runnable = commands.runnable_copy(program, staging)
            name = plan.SCRIPTS + os.path.basename(program.file)
            files[name] = str(runnable or program.file)
            for call in calls:
                # The script's path follows its interpreter, as in ["bash", "job.sh"].
                call.argv[len(program.interpreter)] = name
        else:
            submission.notes += _note_outside_code(prepared.code)

        files |= plans.write_plan(command, calls, submission, staging)
        snapshot = _InPlaceSnapshot()
        plans.add_script(snapshot, staging)
        return self._finish(prepared, snapshot, files)

    def _finish(
        self, prepared: Prepared, snapshot: _InPlaceSnapshot, files: InputPaths
    ) -> Submission:
        """Write the tarball, add `files` and the models as inputs, and record the user's folder.

        `files` maps names in the job to local paths.
        """
        submission = prepared.submission
        specs = prepared.specs
        if submission.options.get("verify", "none") != "none":
            raise PackError(
                "--verify runs tasks twice, and in place both runs would write the same files",
                "leave out --verify or --in-place",
            )
        job_path.add(snapshot, prepared.collector, prepared.found, self.staging, in_place=True)
        snapshot.write(self.staging / TARBALL)
        submission.in_place = InPlace(os.getcwd(), os.stat(os.curdir).st_ino)
        submission.models = inputs.models(specs)
        # `specs` are the job's input files, as given by `--file`. Only the models are sent.
        if len(specs) > len(submission.models):
            submission.notes.append(
                "the files of --file are not sent: the job works in place, "
                "so you can leave them out"
            )
        if files or submission.models:
            add_inputs(submission, files, self.staging, self.recipient)
        return submission


def _inherit_variables(prepared: Prepared, words: list[str], mentions: FileCollector) -> None:
    """Give a job its user's variables. Its code is what it would be sent. Raises PackError."""
    code = job_code.code_before_files(words, prepared.code, mentions, [], is_whole=False)
    variables.inherit(prepared.submission, code)


def named_by_commands(manifest: Path, packs: Mapping[bytes, Path], folder: str) -> set[str]:
    """Return the paths that the commands of a packed job name in its `folder`. This blocks.

    The plan is one of the job's input files. `manifest` says where it lies within one of the blobs
    in `packs`. Its first line holds settings, and each other line a command.
    """
    file = Manifest.read(manifest).files[plan.PLAN]
    with packs[file.pack].open("rb") as pack:
        pack.seek(file.offset)
        lines = pack.read(file.size).decode().splitlines()[1:]
    return {path for line in lines for path in plan.read_call(line).named(folder)}


def _note_outside_code(code: list[Path]) -> Notes:
    """Return a note if some of the job's code lies outside its folder."""
    paths = [str(path) for path in code if not path.is_relative_to(Path.cwd())]
    if not paths:
        return []
    return [f"not sent, so each machine must share it (grid set --share): {first_few(paths, 3)}"]
