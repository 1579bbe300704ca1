"""Descriptions of a job for programs: the objects of `grid show` and `grid jobs`, and outcomes.

Keys are only ever added. Ids are written in full, in hex. No I/O.
"""

from __future__ import annotations

import json
import zlib
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from dht.core.identity import PeerId
from grid.protocol import answers, codec, listing
from grid.protocol.codec import CodecError
from grid.protocol.job import JobId, JobSpec, Outcome

if TYPE_CHECKING:
    from collections.abc import Mapping

    from grid.replication.state.job_state import JobState
    from grid.scheduler.tasks.dispatcher import Dispatcher

ROW_PEERS_MAX: Final = 8
"""In a list of jobs, each names the machines that did most of its tasks."""
SHOWN_BYTES_MAX: Final = 16 << 20
"""`unpack_shown` unpacks no more than this."""
OUTCOME_BYTES_MAX: Final = 4 << 20
"""The same for an outcome. A longer list of files could not be handed to a command."""
STAGES_TOLD_MAX: Final = 200
"""Stages in an answer to a follower: a script that maps in a loop has tens of thousands."""


def describe(
    job: JobId, spec: JobSpec, state: str, outcome: Outcome | None, known: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the object of `grid show --json`, without the schema.

    known: what the job's leader or its log says, under the keys of the result: epoch, leader ("":
    none at the moment), replicas, stages, peers, branch, and the size of what has no second copy
    yet.
    """
    leader, branch = known.get("leader", ""), known.get("branch", "")
    return {
        "id": job.hex(),
        "name": spec.name[: answers.NAME_CHARS_MAX],
        "owner": spec.owner.hex(),
        "owner_name": spec.owner_name[: answers.NAME_CHARS_MAX],
        "state": state,
        "epoch": known.get("epoch", 1),
        "leader": leader,
        "replicas": known.get("replicas") or ([leader] if leader else []),
        "recovered": bool(branch or (outcome and outcome.recovered)),
        "needs": sorted({*spec.needs, *known.get("needs", ())}),
        "stages": known.get("stages", []),
        "peers": known.get("peers", {}),
        "exit_code": outcome.exit_code if outcome else None,
        "error": outcome.error if outcome else "",
        "submitted_s": spec.created_s,
        "ended_s": outcome.ended_s if outcome else None,
        "files": listing.count(outcome.files) if outcome else 0,
        **(
            {"verify": {"mode": spec.options.verify, **(known.get("verify") or {})}}
            if spec.options.verify
            else {}
        ),
        **({"branch": branch} if branch else {}),
        **(
            {"uncopied_bytes": known["uncopied_bytes"]}
            if known.get("uncopied_bytes") and outcome is None
            else {}
        ),
    }


def pack_shown(shown: dict[str, Any]) -> bytes:
    """Pack what `describe` returned, for the log of a job that is over."""
    left_out = ("uncopied_bytes",) if shown.get("needs") else ("uncopied_bytes", "needs")
    return zlib.compress(
        json.dumps({name: value for name, value in shown.items() if name not in left_out}).encode()
    )


def unpack_shown(data: bytes) -> dict[str, Any] | None:
    """Return what `pack_shown` was given, or None if it can't be read."""
    try:
        found: dict[str, Any] = answers.read(
            "show", zlib.decompressobj().decompress(data, SHOWN_BYTES_MAX)
        )
    except (CodecError, zlib.error):
        return None
    return found


def pack_outcome(outcome: Outcome) -> bytes:
    """Pack an outcome for the job's log: it may name thousands of files. Raises ValueError."""
    data = codec.encode(outcome)
    if len(data) > OUTCOME_BYTES_MAX:
        raise ValueError("the names of its files are too long: pack them into an archive")
    return zlib.compress(data)


def unpack_outcome(data: bytes) -> Outcome:
    """Return what `pack_outcome` was given. Raises CodecError."""
    try:
        return codec.decode(zlib.decompressobj().decompress(data, OUTCOME_BYTES_MAX), Outcome)
    except zlib.error as error:
        raise CodecError(f"not an outcome: {error}") from None


def _dropped(first: int, done: int, failed: int) -> list[dict[str, Any]]:
    """Return one stage for all that checkpoints have dropped, if there are any."""
    stage = {
        "index": first,
        "name": "(checkpointed)",
        "total": done + failed,
        "open": False,
        "done": done,
        "failed": failed,
    }
    return [stage] if first >= 0 else []


def stages_of(job_state: JobState) -> list[dict[str, Any]]:
    """Return a job's stages as its log has them."""
    dropped = job_state.dropped
    return _dropped(dropped.first, dropped.done, dropped.failed) + [
        {
            "index": index,
            "name": stage.name,
            "total": stage.declared.count
            if stage.total is None
            else max(stage.total, stage.declared.count),
            "open": stage.total is None,
            "done": stage.done,
            "failed": len(stage.failures),
        }
        for index, stage in sorted(job_state.stages.items())
    ]


def peers_of(job_state: JobState) -> dict[str, Any]:
    """Return how many tasks each peer did, as the log has it."""
    return {
        PeerId(peer).hex(): {"done": done, "executed": done, "stolen": 0}
        for peer, done in job_state.tallies.items()
    }


def progress_of(scheduler: Dispatcher, stages_max: int | None = None) -> dict[str, Any]:
    """Return a job's stages, or the last `stages_max` of them, and who did how many tasks."""
    latest = [*islice(reversed(scheduler.ledger.stages), stages_max)]
    stages = _dropped(*scheduler.ledger.dropped) + [
        {
            "index": stage.index,
            "name": stage.name,
            "total": stage.declared if stage.total is None else max(stage.total, stage.declared),
            "open": stage.total is None,
            "done": stage.done,
            "failed": stage.failed,
        }
        for stage in reversed(latest)
    ]
    peers = {
        peer.hex(): {"done": tally.done, "executed": tally.executed, "stolen": tally.stolen}
        for peer, tally in scheduler.tallies.items()
    }
    return {"stages": stages, "peers": peers}


def summary(shown: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's line in `grid jobs`, from what `describe` says of it."""
    stages, peers = (
        shown["stages"],
        sorted(shown["peers"].items(), key=lambda item: -item[1]["done"]),
    )
    same = (
        "id",
        "name",
        "owner",
        "owner_name",
        "state",
        "leader",
        "epoch",
        "submitted_s",
        "ended_s",
        "files",
    )
    return {
        **{key: shown[key] for key in same},
        "replicas": len(shown["replicas"]),
        "conflict": False,  # True: branches of the job ended twice
        "done": sum(stage["done"] for stage in stages),
        "total": sum(stage["total"] for stage in stages),
        "failed": sum(stage["failed"] for stage in stages),
        "open": any(stage.get("open") for stage in stages),  # the total may still grow
        "peers": {peer: tally["done"] for peer, tally in peers[:ROW_PEERS_MAX]},
        **({"verify": shown["verify"]} if "verify" in shown else {}),
        "reachable": True,  # False: nothing was heard of its leader for a while
    }


def outcome_of(outcome: Outcome | None) -> dict[str, Any]:
    """Return an outcome as programs see it."""
    if outcome is None:
        return {"state": "running", "exit_code": None, "signal": None, "error": None}
    error = (
        {"code": outcome.code or "failed", "message": outcome.error, "hint": ""}
        if outcome.error
        else None
    )
    return {
        "state": outcome.state,
        "exit_code": outcome.exit_code,
        "signal": outcome.signal or None,
        "error": error,
        "recovered": outcome.recovered,
    }
