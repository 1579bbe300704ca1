"""Decides whether a job that its user watches queues like a detached one.

A watched script normally starts at once on its submitter, because its work is in its tasks. It
queues in these cases:

- It has `--script-on any`.
- It asks for GPUs or tags and can make no calls, so that they can only be meant for itself.
- Another member has shared folders that it needs, and this machine lacks them.
- This machine has `--no-work`, and the script itself computes: it can make no calls, or it has
  `--as-is`, which leaves everything outside its pools to the script.

The last case is only a preference, since the script could run here too. It therefore counts only
the machines that are connected, so that a laptop on a train doesn't wait for its office. Nor does
the script wait if all of them fail to start it. If such a script stays, a line says why.

Any other script on a machine with `--no-work` goes to its tasks, so that their arguments and
results needn't cross the network. It never waits for that, and only takes a machine that is as safe
for it as this one: one of its owner's, with at least as much memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from grid.peer.jobs.submission import script_on
from grid.peer.queue.report import ANYWHERE
from grid.protocol.job import JobSpec, Placement
from grid.protocol.traits import Trait

if TYPE_CHECKING:
    from grid.peer.queue.placement import Placer


async def place(placer: Placer, spec: JobSpec, submission: dict[str, Any]) -> JobSpec:
    """Return a watched job's spec, with a placement if the job queues for one."""
    choice = script_on(submission)
    lacks_folders = choice != "here" and placer.capacities.missing_targets(placer.services.me, spec)
    if choice == "any" or submission.get("queues") or lacks_folders:
        placed = await placer.place(spec, choice)
        # A script that may go nowhere else starts here, with this machine's GPUs if it has any.
        return await placer.place(spec, "here") if placed.is_unreserved else placed
    if not _would_work_here(placer, spec) or _why_tied(spec, submission):
        return spec
    placed = await placer.place(spec, choice, may_wait=False)
    if (placement := placed.placement) is None:
        return spec
    if _computes_itself(spec, submission):
        # Without its GPUs or tags, the job's tasks would have to wait anyway.
        is_preference = not spec.needs_special_machine
        return replace(spec, placement=replace(placement, is_preference=is_preference))
    if host := placer.host_with_room(placed):
        placement = replace(placement, on=host, is_preference=True, never_waits=True)
        return replace(spec, placement=placement)
    return spec


def notes(placer: Placer, spec: JobSpec, submission: dict[str, Any]) -> list[str]:
    """Return the line for a watched script that stays on a machine with `--no-work`, if any."""
    # Whoever imports `grid` knows that the tasks do the work, wherever the script runs.
    is_expected = submission.get("uses_grid") and Trait.AS_IS not in spec.needs
    stays = spec.placement is None and not placer.services.refusal(spec)
    if is_expected or not (stays and _would_work_here(placer, spec)):
        return []
    why = _why_tied(spec, submission)
    if not (why or script_on(submission)) and placer.fitting(replace(spec, placement=Placement())):
        lack = "files that it sees here"
        if not _computes_itself(spec, submission):
            lack = f"a free slot, this one's memory, or {lack}"
        why = f"other machines may lack {lack}. {ANYWHERE}"
    why = why or "no other machine can run it at present (see: grid status)"
    return [f"the script runs on this machine despite --no-work, because {why}"]


def _would_work_here(placer: Placer, spec: JobSpec) -> bool:
    return spec.is_script and not placer.services.slots.total


def _why_tied(spec: JobSpec, submission: dict[str, Any]) -> str:
    """Return why a script stays with its submitter whatever the other machines offer, or ""."""
    if choice := script_on(submission):
        return "it has --script-on here" if choice == "here" else ""
    if spec.options.distrusts_leaders:
        return "it has --replicas 1" if spec.options.replicas == 1 else "it has --verify"
    if spec.options.network:
        return f"with --network it may need this machine's localhost. {ANYWHERE}"
    return ""


def _computes_itself(spec: JobSpec, submission: dict[str, Any]) -> bool:
    return bool(submission.get("makes_no_calls")) or Trait.AS_IS in spec.needs
