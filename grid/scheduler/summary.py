"""Builds the JSON objects that describe a job, for `grid show`, `grid jobs` and similar commands.

The facts come from the scheduler on the peer that leads the job, or from the job's replicated log
on any other peer. This module also compresses a job's outcome and its final description for that
log.

A *stage* is the set of tasks of one `map`, or the submitted calls of one function.

Users' programs read these objects, so keys may be added but never removed or renamed. Ids are
written in full, in hexadecimal. This module does no I/O.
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
"""The maximum number of machines in a job's row of `grid jobs`. Those that ran the most tasks are
listed.
"""
SHOWN_BYTES_MAX: Final = 16 << 20
"""`unpack_shown` decompresses at most this many bytes, because the data comes from another peer."""
OUTCOME_BYTES_MAX: Final = 4 << 20
"""The size limit of an encoded outcome, which consists mostly of the list of the job's output
files. A larger outcome could not be passed to a command.
"""
STAGES_TOLD_MAX: Final = 200
"""The maximum number of stages in one progress report to a command. A script that calls `map` in a
loop may have tens of thousands of stages.
"""


def describe(
    job: JobId, spec: JobSpec, state: str, outcome: Outcome | None, known: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the object of `grid show --json`, without the key "schema" (the format's version).

    `known` holds the facts from the job's leader or its log, under the same keys as in the result.
    All keys are optional. An empty "leader" means that the job has no leader at the moment, and
    "uncopied_bytes" is the size of the data that has no second copy yet.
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
        **({"priority": spec.priority} if spec.priority else {}),
        **({"gpus": spec.gpus} if spec.gpus else {}),
        **({"branch": branch} if branch else {}),
        **(
            {"uncopied_bytes": known["uncopied_bytes"]}
            if known.get("uncopied_bytes") and outcome is None
            else {}
        ),
    }


def machines_in(shown: Mapping[str, Any]) -> list[PeerId]:
    """Return the machines that an object from `describe` refers to."""
    verify = shown.get("verify", {})
    found = [shown.get("leader"), *shown.get("replicas", ()), *shown.get("peers", ())]
    found += [*verify.get("quarantined", ()), *(each["peer"] for each in verify.get("failing", ()))]
    return [PeerId(bytes.fromhex(peer)) for peer in sorted(set(filter(None, found)))]


def pack_shown(shown: dict[str, Any]) -> bytes:
    """Compress an object from `describe`. An ended job stores it in the last event of its log."""
    left_out = ("uncopied_bytes",) if shown.get("needs") else ("uncopied_bytes", "needs")
    return zlib.compress(
        json.dumps({name: value for name, value in shown.items() if name not in left_out}).encode()
    )


def unpack_shown(data: bytes) -> dict[str, Any] | None:
    """Return the object that `pack_shown` has compressed, or None if the data is invalid."""
    try:
        found: dict[str, Any] = answers.read(
            "show", zlib.decompressobj().decompress(data, SHOWN_BYTES_MAX)
        )
    except (CodecError, zlib.error):
        return None
    return found


def pack_outcome(outcome: Outcome) -> bytes:
    """Compress an outcome, which may list thousands of files, for the job's log.

    Raises ValueError if the outcome is too large.
    """
    data = codec.encode(outcome)
    if len(data) > OUTCOME_BYTES_MAX:
        raise ValueError(
            "the names of the job's files are too long in total: pack the files into an archive"
        )
    return zlib.compress(data)


def unpack_outcome(data: bytes) -> Outcome:
    """Return the outcome that `pack_outcome` has compressed. Raises CodecError if it is invalid."""
    try:
        return codec.decode(zlib.decompressobj().decompress(data, OUTCOME_BYTES_MAX), Outcome)
    except zlib.error as error:
        raise CodecError(f"the job's stored outcome can't be decompressed: {error}") from None


def _dropped(first: int, done: int, failed: int) -> list[dict[str, Any]]:
    """Return a list with one entry that sums up all removed stages.

    Stages are removed when the script saves its state with `grid.checkpoint`. The list is empty if
    no stage was removed.
    """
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
    """Return the "stages" of a job's description, computed from its log."""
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
    """Return the "peers" of a job's description, computed from its log."""
    return {
        PeerId(peer).hex(): {"done": done, "executed": done, "stolen": 0}
        for peer, done in job_state.tallies.items()
    }


def progress_of(scheduler: Dispatcher, stages_max: int | None = None) -> dict[str, Any]:
    """Return the "stages" and "peers" of a job's description, computed from its scheduler.

    If `stages_max` is given, only that many of the latest stages are listed.
    """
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
    """Return a job's row in `grid jobs`, computed from the object that `describe` has returned."""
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
        # The caller sets this flag if a network split left two runs of the job, and both runs have
        # ended.
        "conflict": False,
        "done": sum(stage["done"] for stage in stages),
        "total": sum(stage["total"] for stage in stages),
        "failed": sum(stage["failed"] for stage in stages),
        # The total may still grow while a stage is open.
        "open": any(stage.get("open") for stage in stages),
        "peers": {peer: tally["done"] for peer, tally in peers[:ROW_PEERS_MAX]},
        **{key: shown[key] for key in ("verify", "priority", "gpus") if key in shown},
        # The caller sets this to False if the job's leader has been silent for a while.
        "reachable": True,
    }


def outcome_of(outcome: Outcome | None) -> dict[str, Any]:
    """Return the JSON object for a job's outcome. `outcome` is None while the job is running."""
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
