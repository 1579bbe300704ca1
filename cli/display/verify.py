"""Validates the option `grid submit --verify`, and summarizes a job's verification for the user.

With `--verify`, some or all tasks run a second time, on a machine that belongs to a different
person, to detect wrong results.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cli.display.text import short
from cli.errors import UsageError
from grid.ipc.phrases import plural
from grid.ipc.verification import parse_mode

_COUNTS = {
    "trusted": "taken on trust",
    "own": "not checked because they ran on your machines or the one that ran the script",
    "varying": "not verified because their results vary",
    "outvoted": "disputed",
}


def checked_mode(text: str | None) -> str | None:
    """Return `text` unchanged if it is a valid value of `--verify`, or raise UsageError."""
    try:
        parse_mode(text or "")
    except ValueError as error:
        raise UsageError(
            f"--verify {error}", "for example: --verify spot:10% or --verify quorum:2"
        ) from None
    return text


def checks_of(job: Mapping[str, Any]) -> str:
    """Return a one-line summary of the verification, or "" if the job has none.

    `job` is the peer's reply to the `show` request.
    """
    found, names = job.get("verify", {}), job.get("names") or {}
    if "checked" not in found:
        return str(found.get("mode", ""))
    parts = [f"{found['checked']:,} checked ({found.get('mode')})"]
    parts += [f"{found[key]:,} {words}" for key, words in _COUNTS.items() if found.get(key)]
    parts += [
        f"{names.get(peer) or short(peer)} quarantined" for peer in found.get("quarantined", ())
    ]
    parts += [
        f"{names.get(each['peer']) or short(each['peer'])} failed {plural(each['tasks'], 'task')} "
        f"that succeeded elsewhere ({each['error']})"
        for each in found.get("failing", ())
    ]
    return ", ".join(parts)
