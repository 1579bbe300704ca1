"""Implements `grid clean`, which frees room on this machine's disk."""

from __future__ import annotations

from cli.display.console import console
from cli.options import JSON, connect, unless_json
from grid.ipc.answers.machines import Cleaned
from grid.ipc.phrases import format_size, plural


def clean(json: bool = JSON) -> None:
    """Remove this machine's environments and caches that no running or queued job needs.

    A later job installs or downloads them again. Results, inputs and checkpoints stay.
    """
    console.busy("Removing unused environments and caches")
    with connect() as client:
        # Unlike `call`, this has no time limit. The peer first lets an installation end.
        cleaned = unless_json(Cleaned, client.stream("clean").finish())
    counts = {"environment": cleaned.environments, "cache": cleaned.caches}
    removed = " and ".join(plural(count, noun) for noun, count in counts.items() if count)
    if not removed:
        console.say("No environment or cache is unused. To remove a job's results: grid forget JOB")
        return
    console.say(f"Removed {removed}, which freed {format_size(cleaned.freed_bytes)}")
    if cleaned.shared_bytes:
        console.note(
            f"{format_size(cleaned.shared_bytes)} of their packages stay in uv's own cache, "
            "which other programs use too. To empty that: uv cache clean"
        )
