"""The result of packing, and the steps that scripts and batch jobs share to build it."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from blake3 import blake3

from grid.ipc import masking
from grid.ipc.phrases import command
from grid.packing.terms import JobOptions, Notes, OptionValues
from grid.packing.versions import Versions
from grid.protocol.checkout import Checkout
from grid.protocol.job import InPlace, JobKind

if TYPE_CHECKING:
    from grid.packing.packages.shipment import Shipment

TARBALL = "code.tar"
"""The name of the job's tarball in the staging folder."""
ARGUMENTS_END_CHARS = 120
"""A list of jobs shows this much of each end of long arguments."""
NOT_PASSED_ON = ("name", "env", "files", "with", "requirements")
"""The options that packing consumes, or that have a field of their own in `Submission`."""


@dataclass
class Submission:
    """The description of a job that the command hands to the peer, which then signs it.

    `code`, `manifest`, `packs` and `unsent` are paths of files in the staging folder.
    """

    name: str
    script: str
    """The script's path within the tarball."""
    argv: list[str]
    code: str
    """The path of the tarball with the script, its modules and the files that they mention."""
    python: str
    """The minor version of Python, such as "3.11"."""
    lock: str | None = None
    """The pinned packages with hashes, in pip's requirements format, or None if there are none."""
    manifest: str | None = None
    """The path of the list of input files, or None if there are no input files."""
    packs: str | None = None
    """The path of the concatenated hashes of the packs, which hold the input files' contents. The
    packs that the peer lacks are in the same folder, under their hashes in hex.
    """
    env: dict[str, str] = field(default_factory=dict)
    inherited: list[str] = field(default_factory=list)
    """The names in `env` whose values are kept for a retry (see `variables.add`)."""
    options: OptionValues = field(default_factory=dict)
    """The options of `grid submit` by name. Durations are in seconds and sizes are in bytes."""
    notes: Notes = field(default_factory=list)
    """Messages to show to the user, for example about files that were not sent."""
    cwd: str = ""
    """The script's working folder, as a path within the tarball."""
    unsent: str | None = None
    """The path of the list of nearby files that are not sent (see `unsent.py`). It is None if there
    are no such files.
    """
    lay_out: bool = False
    """True if each machine must download all input files before its first task. Otherwise a machine
    downloads only the files that its tasks receive as `grid.File` arguments.
    """
    needs: list[str] = field(default_factory=list)
    """The job's traits (see `grid.protocol.traits`)."""
    models: list[str] = field(default_factory=list)
    """The `hf://` URLs among the input files. `models.attach` adds their files afterwards."""
    wheels: list[str] = field(default_factory=list)
    """The paths of the wheels that are sent with the job. Each file has a valid wheel's name, and
    `lock` lists its hash.
    """
    platforms: list[str] = field(default_factory=list)
    """The kinds of machine that can load the job's compiled code. Empty means any machine."""
    in_place: InPlace | None = None
    """The folder of a job with `--in-place`."""
    kind: JobKind = JobKind.SCRIPT
    arguments: str = ""
    """The job's arguments as lists of jobs show them (see `arguments_text`)."""
    arguments_hash: str = ""
    """A hash of the whole arguments and of `--seed`, in hex (see `JobSpec.variant`)."""
    queues: bool = False
    """True for a script that asks for GPUs or tags and can make no calls. They are then meant for
    the script itself, which therefore queues for them even if its user watches it.
    """
    makes_no_calls: bool = False
    """True for a script that can make no calls. It is refused if no member has its resources."""
    uses_grid: bool = False
    """True for a script whose code imports `grid`."""
    linked: list[str] = field(default_factory=list)
    """The shared folders that the job needs (see `shared_links.py`)."""
    checkout: Checkout | None = None
    """The state of the user's Git repository (see `checkout.py`)."""
    versions: Versions = field(default_factory=dict)
    """The versions of the user's files that are sent. The peer gets no field from here on."""
    unsent_stamps: Versions = field(default_factory=dict)
    closed: list[str] = field(default_factory=list)
    """The folders whose unsent files have no stamps (see `Scan.closed`)."""
    named_variables: list[str] = field(default_factory=list)
    """The plain variables that the job inherits, and that its code names."""
    project: list[str] = field(default_factory=list)
    """The files that are sent only because of `--as-is`."""

    @property
    def options_with_env(self) -> JobOptions:
        """The options, with all variables that the job gets under "env"."""
        return self.options | {"env": self.env}


def arguments_text(words: list[str], options: JobOptions) -> str:
    """Quote and shorten a job's arguments for lists of jobs, with the values of `--env` masked."""
    forms = masking.forms_of(options.get("env", {}).values(), masking.ARGUMENT_CHARS_MIN)
    text = command(*(masking.masked(word, forms) for word in words))
    end = ARGUMENTS_END_CHARS
    return text if len(text) <= 2 * end else f"{text[:end]}...{text[-end:]}"


def arguments_hash(words: list[str], options: JobOptions) -> str:
    """Return the value of `Submission.arguments_hash`."""
    return blake3(ascii([words, options.get("seed")]).encode()).hexdigest()


def assemble(
    name: str,
    script: str,
    argv: list[str],
    options: JobOptions,
    shipment: Shipment,
    staging: Path,
) -> Submission:
    """Return a submission with the fields that every kind of job fills in the same way."""
    return Submission(
        name=name,
        script=script,
        argv=argv,
        arguments=arguments_text(argv, options),
        arguments_hash=arguments_hash(argv, options),
        code=str(staging / TARBALL),
        python=shipment.python,
        lock=shipment.lock,
        wheels=shipment.wheels,
        notes=shipment.notes,
        env={**shipment.env, **options.get("env", {})},
        options={key: value for key, value in options.items() if key not in NOT_PASSED_ON},
    )
