"""Explains what keeps a job's queued tasks from starting on the grid's machines.

`waiting.py` says how many tasks wait and what they need. This module adds the reasons that lie with
the machines: other jobs hold them, they *rest* (run no tasks for now), or none has what the tasks
need. It works from the machines' own reports (`grid.protocol.occupancy`), and does no I/O.

**The rule.** A resource is called missing only if every running machine has sent a complete report,
and none lists it. The offer of a machine that is silent is unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from textwrap import shorten
from typing import Final, TypeAlias

from dht.core.callbacks import NameOf, PeerPredicate
from dht.core.identity import PeerId, short_id
from grid.ipc import gpu_memory
from grid.ipc.answers.jobs import Holding, Reason
from grid.ipc.phrases import command, format_duration, format_limit, plural, series
from grid.ipc.secrets import how_to_set
from grid.protocol.job import JobId, JobSpec
from grid.protocol.occupancy import DeviceUse, Holder, Occupancy
from grid.protocol.resources import Resources

NAMED_MAX: Final = 3
"""A message names at most this many machines, and counts the others."""
LINES_MAX: Final = 8
"""The most reasons of one kind, such as jobs that hold slots. The largest holders are listed."""
TITLE_CHARS_MAX: Final = 100
"""A job's name and arguments are cut to this length, so that its reason stays readable."""
NOTHING: Final = Resources()

_Holders: TypeAlias = Mapping[bytes, Mapping[PeerId, Holder]]
"""The resources that are in use, by job id and then by peer."""


@dataclass(frozen=True)
class Machines:
    """The grid's running machines, as the leader of one job sees them."""

    job: JobId
    spec: JobSpec
    occupancies: Mapping[PeerId, Occupancy | None]
    """Each machine's occupancy, or None if it has not answered."""
    may_run: PeerPredicate
    """A function that returns True if a machine is reachable and accepts this job."""
    name: NameOf
    spec_of: Callable[[JobId], JobSpec | None]
    now_s: float
    """The current Unix time."""
    owner_label: Callable[[str, str], str]
    """A function that spells an owner, given its id and the `owner_name` of one of its jobs."""
    owner_of: Callable[[PeerId], bytes | None] = lambda peer: None

    def suitable(self, needs: Resources) -> list[PeerId]:
        """Return the machines that can run a task with these needs, now or once they are free."""
        return [peer for peer in self._peers_offering(needs) if self.may_run(peer)]

    def queuing(self) -> list[PeerId]:
        """Return the machines on which tasks of this job are queued."""
        return [
            peer
            for peer, holder in self._holders(self.occupancies)
            if holder.job == self.job and holder.queued
        ]

    def names(self, peers: Sequence[PeerId], conjunction: str = "and") -> str:
        """Return the machines' names as a phrase, such as "a, b, c and 7 more"."""
        named = sorted(map(self.name, peers[:NAMED_MAX]))
        # `series` only counts the words after the first `NAMED_MAX`, so blanks can stand for them.
        return series([*named, *[""] * (len(peers) - NAMED_MAX)], NAMED_MAX, conjunction)

    # ---- no machine is suitable ----

    def why_none(self, needs: Resources) -> list[Reason]:
        """Return the reason why no machine is suitable for these needs, or [] if one is.

        The list is also empty if the tasks need nothing but slots.
        """
        parts = _parts(needs)
        if not parts or self.suitable(needs):
            return []
        if equipped_peers := self._peers_offering(needs):
            has = "has" if len(equipped_peers) == 1 else "have"
            text = (
                f"{self.names(equipped_peers)} {has} {in_words(needs)}, but can't run this job. "
                "To look for the cause, type there: grid doctor"
            )
            return [Reason("no-machine", text)]
        missing = [part for part in parts if not self._peers_offering(part)]
        what = (
            series(map(in_words, missing), conjunction="or")
            if missing
            else f"{in_words(needs)} together"
        )
        remedy = ". ".join(dict.fromkeys(_remedies(missing or parts)))
        if unknown := [peer for peer in self.occupancies if self._is_unknown(peer, needs)]:
            text = (
                f"no machine is known to have {what}, but {self.names(unknown)} may: a machine "
                f"doesn't tell if it is unreachable. {remedy}"
            )
            return [Reason("unknown-offer", text)]
        return [Reason("no-machine", f"no machine that runs tasks has {what}. {remedy}")]

    def _peers_offering(self, needs: Resources) -> list[PeerId]:
        return [
            peer
            for peer, occupancy in self.occupancies.items()
            if occupancy and occupancy.slots and occupancy.offer.covers(needs)
            # A memory of 0 means no limit in a complete report (`is_whole`), but unknown otherwise.
            if occupancy.is_whole or occupancy.memory_bytes or not needs.memory_bytes
        ]

    def _is_unknown(self, peer: PeerId, needs: Resources) -> bool:
        """Return True if a machine may meet the needs, but its report is absent or partial."""
        if (occupancy := self.occupancies[peer]) is None:
            return True
        return (
            bool(occupancy.slots) and not occupancy.is_whole and needs.gpus <= len(occupancy.gpus)
        )

    # ---- suitable machines are taken ----

    def why_taken(self, peers: Iterable[PeerId]) -> list[Reason]:
        """Return the reasons why these machines start no more of the job's tasks."""
        resting: dict[str, list[PeerId]] = {}
        working = []
        for peer in dict.fromkeys(peers):
            occupancy = self.occupancies[peer]
            assert occupancy is not None, f"peer {short_id(peer)} has not reported its occupancy"
            if occupancy.rests_because:
                resting.setdefault(occupancy.rests_because, []).append(peer)
            else:
                working.append(peer)
        use_by_job: dict[bytes, dict[PeerId, Holder]] = {}
        for peer, holder in self._holders(working):
            use_by_job.setdefault(holder.job, {})[peer] = holder
        reasons = [
            *self._held(use_by_job),
            *self._held_back_reasons(use_by_job),
            *self._priority_reasons(use_by_job),
        ]
        for why, group in list(resting.items())[:LINES_MAX]:
            rests = "rests" if len(group) == 1 else "rest"
            reasons.append(Reason("resting", f"{self.names(group)} {rests}: {why}"))
        return reasons

    def why_withheld(self, needs: Resources) -> list[Reason]:
        """Return a reason for each suitable GPU that programs outside the grid keep from a task."""
        need_bytes = gpu_memory.need_in(needs.tags)
        texts = []
        for peer in self.suitable(needs) if needs.gpus else ():
            occupancy = self.occupancies[peer]
            for device in occupancy.gpus if occupancy else ():
                where = f"GPU {device.id} on {self.name(peer)}"
                use = device.use or DeviceUse()
                free_bytes = device.memory_bytes - use.owner_bytes - use.grid_bytes
                if device.withheld_because:
                    texts.append(f"{where} {device.withheld_because}")
                if max(0, free_bytes) < need_bytes <= device.memory_bytes:
                    texts.append(f"{where} has only {max(0, free_bytes) >> 20:,} MiB free")
        return [Reason("gpu-in-use", text) for text in texts[:LINES_MAX]]

    def why_full(self, needs: Resources) -> list[Reason]:
        """Return a reason for each of the owner's own GPUs that is too full for the queued job."""
        is_unsure = needs.gpus and not gpu_memory.need_in(needs.tags)
        texts = [
            f"GPU {device.id} on {self.name(peer)} is over half full. To take it anyway, type: "
            f"grid start {short_id(self.job)}"
            for peer in (self.suitable(needs) if is_unsure else ())
            if (occupancy := self.occupancies[peer]) and self.owner_of(peer) == self.spec.owner
            for device in occupancy.gpus
            if device.is_full
        ]
        return [Reason("gpu-full", text) for text in texts[:LINES_MAX]]

    def _holders(self, peers: Iterable[PeerId]) -> list[tuple[PeerId, Holder]]:
        """Return a pair for each job on each of these peers: the peer, and the job's use of it."""
        return [
            (peer, holder)
            for peer in peers
            if (occupancy := self.occupancies[peer])
            for holder in occupancy.holders
        ]

    def _held(self, jobs: _Holders) -> list[Reason]:
        """Return a reason for each other job that holds resources, with the largest first."""
        holdings: list[tuple[Holding, str]] = []
        for job, use_by_peer in jobs.items():
            in_use = {peer: each for peer, each in use_by_peer.items() if each.slots or each.gpus}
            if job == self.job or not in_use:
                continue
            slots = sum(each.slots for each in in_use.values())
            gpus = round(sum((each.gpus for each in in_use.values()), 0.0), 6)
            memory_bytes = sum(each.memory_bytes for each in in_use.values())
            held_s = max(each.held_s for each in in_use.values())
            amounts = [plural(slots, "slot")] if slots > 0 else []
            amounts += map(in_words, _parts(Resources(1, memory_bytes, gpus)))
            up_to = "up to " if slots > 1 else ""
            text = (
                f"{self._title(job)} has held {series(amounts)} on {self.names(list(in_use))} for "
                f"{up_to}{format_duration(int(held_s))}"
            )
            owner = next(iter(in_use.values())).owner.hex()
            holding = Holding(job.hex(), owner, slots, gpus, memory_bytes, self.now_s - held_s)
            holdings.append((holding, text))
        holdings.sort(key=lambda each: (-each[0].gpus, -each[0].slots))
        reasons = [Reason("busy", text, holder=holding) for holding, text in holdings]
        if (more := len(reasons) - LINES_MAX) > 0:
            text = f"the rest is held by {plural(more, 'more job')}. See: grid jobs"
            reasons[LINES_MAX:] = [Reason("busy", text)]
        return reasons

    def _held_back_reasons(self, jobs: _Holders) -> list[Reason]:
        """Return a reason for each job for whose next task free slots are being collected."""
        reasons = []
        for job, use_by_peer in jobs.items():
            # `awaited_slots` is the need of a task for which free slots are held back, or else 0.
            if peers := [peer for peer, use in use_by_peer.items() if use.awaited_slots]:
                slots = max(use.awaited_slots for use in use_by_peer.values())
                text = (
                    f"the free slots on {self.names(peers)} are held back for a task of "
                    f"{self._title(job)}, which needs {slots} at once"
                )
                reasons.append(Reason("held-back", text))
        return reasons[:LINES_MAX]

    def _priority_reasons(self, jobs: _Holders) -> list[Reason]:
        """Return a reason for each job of the same owner that has a higher priority."""
        reasons = []
        for job, use_by_peer in jobs.items():
            holder = next(iter(use_by_peer.values()))
            if holder.owner == self.spec.owner and holder.priority > self.spec.priority:
                text = (
                    f"{self._title(job)} goes first, because it has the same owner and priority "
                    f"{holder.priority}, and this job has priority {self.spec.priority}"
                )
                reasons.append(Reason("priority", text))
        return reasons[:LINES_MAX]

    def _title(self, job: bytes) -> str:
        """Return a phrase such as "ann's train.py --lr 0.1 (3f2a9c01)"."""
        if job == self.job:
            return "this job"
        if (spec := self.spec_of(JobId(job))) is None:
            return f"job {short_id(job)}"
        owner = self.owner_label(spec.owner.hex(), spec.owner_name)
        command_line = shorten(f"{spec.name} {spec.arguments}", TITLE_CHARS_MAX, placeholder=" …")
        return f"{owner}'s {command_line} ({short_id(job)})"


def in_words(needs: Resources) -> str:
    """Describe needs other than slots, as in "the tag big, 2 GPUs and 512 MiB of memory"."""
    words = [f"the tag {tag}" for tag in sorted(gpu_memory.other_tags(needs.tags))]
    if needs.gpus:
        gpu_bytes = gpu_memory.need_in(needs.tags)
        size = f" of at least {format_limit(gpu_bytes)}" if gpu_bytes else ""
        words.append(plural(needs.gpus, "GPU") + size)
    if needs.memory_bytes:
        words.append(f"{format_limit(needs.memory_bytes)} of memory")
    return series(words)


def _parts(needs: Resources) -> list[Resources]:
    """Split needs other than slots into needs of one thing each."""
    tags = gpu_memory.other_tags(needs.tags)
    parts = [Resources(tags=frozenset({tag})) for tag in sorted(tags)]
    if needs.gpus:
        parts.append(Resources(gpus=needs.gpus, tags=needs.tags.difference(tags)))
    parts.append(Resources(memory_bytes=needs.memory_bytes))
    return [part for part in parts if part != NOTHING]


def _remedies(parts: Sequence[Resources]) -> Iterator[str]:
    """Yield the sentences that say how to provide the things that `parts` need.

    One command adds all tags. It comes last, so that no full stop is copied with a tag.
    """
    options: list[str] = []
    for part in parts:
        tag = min(part.tags, default="")
        if part.gpus and tag:
            yield (
                "Ask for less with --gpu-memory, or on a machine with such GPUs: "
                "grid set --gpus all"
            )
        elif part.gpus:
            yield "On a machine with GPUs, type: grid set --gpus all"
        elif part.memory_bytes:
            yield (
                "Ask for less memory, or on a machine that has more, raise: grid set --memory SIZE"
            )
        elif tag.startswith("secret:"):
            yield f"On a suitable machine, type: {how_to_set(tag.removeprefix('secret:'))}"
        elif tag.startswith(("peer:", "machine:")):
            yield f"The tag {tag} belongs to one machine: start its peer, without --no-work"
        else:
            options += "--add-tag", tag
    if options:
        yield f"On a suitable machine, type: {command('grid', 'set', *options)}"
