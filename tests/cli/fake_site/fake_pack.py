"""A stand-in for packing a job. It only records the script's text, arguments and options."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from grid.ipc.errors import PackError
from grid.packing.versions import stamps


@dataclass
class Submission:
    """The job that the fake peer runs."""

    plan: str
    argv: list[str]
    options: dict[str, Any]
    staging: str
    notes: list[str]
    env: dict[str, str] = field(default_factory=dict)
    versions: dict[str, Any] = field(default_factory=dict)
    unsent_stamps: dict[str, Any] = field(default_factory=dict)
    closed: list[str] = field(default_factory=list)
    named_variables: list[str] = field(default_factory=list)
    project: list[str] = field(default_factory=list)
    needs: tuple[str, ...] = ()
    models: tuple[str, ...] = ()
    lock: str | None = None
    cwd: str = ""
    script: str = ""
    in_place: Any = None
    checkout: Any = None


def pack(
    script: Path, args: Sequence[str], options: Mapping[str, Any], staging: Path, **_: Any
) -> Submission:
    if not script.is_file():
        raise PackError(f"no such script: {script}")
    assert staging.is_dir()
    notes = ["2 dotfiles were left out"] if "notes" in options.get("with", ()) else []
    submission = Submission(script.read_text(), list(args), dict(options), str(staging), notes)
    submission.unsent_stamps = stamps(map(str, Path.cwd().iterdir()))
    return submission
