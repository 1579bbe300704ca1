"""Follows the jobs of a world beyond their end, while machines go and the jobs are removed.

A scenario lists its steps under `after`. Every machine must first agree on each job's outcome.
After each loss of a machine, each output file must be back at two copies, one of them on a machine
that is not borrowed, and it must still be possible to download all files.
"""

from __future__ import annotations

from typing import Final

import trio

from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import pins_of
from grid.protocol.job import JobId
from grid.storage.blobs.blob import BlobId
from simulations.checks import Checks
from simulations.host import Host
from simulations.outages import damage_blob
from simulations.scene import Scene, SimJob

CALM_S: Final = 90.0
"""The time that the machines get to agree, to repair copies, or to drop a removed job."""


class Aftermath:
    """The steps of one world after its jobs have ended."""

    def __init__(self, scene: Scene, checks: Checks) -> None:
        self._scene, self._checks = scene, checks
        self._jobs = {JobId(bytes.fromhex(job.id)): job for job in scene.jobs if job.id}

    @property
    def _up(self) -> list[Host]:
        return [host for host in self._scene.hosts if host.up and host.ready.is_set()]

    async def run(self) -> None:
        """Take the steps, and stop at the first violation."""
        scene = self._scene
        if not await scene.until(lambda: not self._disagreements(), CALM_S):
            scene.violation(f"the machines disagree on the outcome of {self._disagreements()}")
        for step in scene.scenario.after:
            if scene.violations or not step:
                return
            scene.trace.add("after", step.replace(" ", "-"))
            scene.count(f"after: {step}")
            if step in ("forget", "expire"):
                await self._remove(step)
                return
            if step == "rot":
                await self._repaired()
                damage_blob(scene, self._up)
            elif len(self._up) > 1:
                await self._lose(step)
            for job in self._jobs.values():
                await self._is_within_reach(job)

    def _disagreements(self) -> list[str]:
        found = []
        for id_, job in self._jobs.items():
            kept = [host.peer.jobs.archived_job(id_) for host in self._up if host.peer]
            if len({each.outcome for each in kept if each is not None}) != 1:
                found.append(f"job {job.number}")
        return found

    # ---- losses ----

    async def _lose(self, step: str) -> None:
        """Take a machine away for good. Only one that fails needs the others to be prepared."""
        scene = self._scene
        if step == "lose":
            await self._repaired()
        borrowed = [host for host in self._up if host.is_borrowed]
        host = scene.rng.choice(borrowed if step == "return borrowed" and borrowed else self._up)
        if step == "lose":
            await host.kill(power=True)
        elif step == "return borrowed" and host.is_borrowed:
            await host.ask("depart", {})
            await scene.until(lambda: not host.up, CALM_S)
        else:
            await host.leave(forget=step == "forget machine")

    async def _repaired(self) -> None:
        if not await self._scene.until(lambda: not self._unsafe(), CALM_S):
            self._scene.violation(f"{CALM_S:g} s after the last loss, {self._unsafe()[0]}")

    def _unsafe(self) -> list[str]:
        """Describe each part of a job that has too few copies."""
        found, up = [], self._up
        for id_, job in self._jobs.items():
            for name, hosts in self._copies(id_).items():
                is_steady = all(each.is_borrowed for each in up) or not all(
                    each.is_borrowed for each in hosts
                )
                if len(hosts) < min(2, len(up)) or not is_steady:
                    found.append(f"{name} of job {job.number} is on {[h.name for h in hosts]}")
        return found

    def _copies(self, job: JobId) -> dict[str, list[Host]]:
        """Return the hosts that keep the job's printed output, and each blob of its files."""
        copies: dict[str, list[Host]] = {"the output": []}
        for host in self._up:
            assert host.peer is not None
            if (ended := host.peer.jobs.archived_job(job)) is None:
                continue
            store, outcome = host.peer.services.store, ended.outcome
            if host.peer.archive.entries[job].has_record:
                copies["the output"].append(host)
            for blob in dict.fromkeys(BlobId(file.blob.id) for file in outcome.files):
                holders = copies.setdefault(f"blob {blob.hex()[:8]}", [])
                if store.has(blob) and store.pins.has(pins_of(job), blob):
                    holders.append(host)
        return copies

    async def _is_within_reach(self, job: SimJob) -> None:
        await self._checks.results(job)
        host = self._scene.rng.choice(self._up)
        try:
            shown = await host.ask("show", {"job": job.id, "reach": True})
        except ControlError as error:
            self._scene.violation(f"job {job.number} can't be shown on {host.name}: {error}")
            return
        if shown["unreachable_files"]:
            self._scene.violation(f"{host.name} says that job {job.number} lacks files")

    # ---- removals ----

    async def _remove(self, step: str) -> None:
        """Remove the jobs, and check that the machines that were away don't bring them back."""
        scene = self._scene
        for id_, job in self._jobs.items() if step == "forget" else ():
            answer = await scene.rng.choice(self._up).ask("forget", {"job": job.id})
            if keepers := [host.name for host in self._up if self._has(host, id_)]:
                scene.violation(f"job {job.number} is forgotten, but still on {keepers}: {answer}")
        for host in self._up if step == "expire" else ():
            assert host.peer is not None
            host.peer.archive.keep_s = -(10.0**6)
        await scene.until(lambda: not self._keepers(), CALM_S)
        # A restart empties a peer's memory of the jobs' ends.
        for host in self._up if scene.rng.random() < 0.5 else ():
            await host.kill()
            host.start(scene.nursery)
            await host.ready.wait()
        for host in (each for each in scene.hosts if each.is_away):
            host.is_away = False
            scene.count("returns after a removal")
            host.start(scene.nursery)
            await host.ready.wait()
            assert host.peer is not None
            if step == "expire":
                host.peer.archive.keep_s = -(10.0**6)
        if not await scene.until(lambda: not self._keepers(), CALM_S):
            scene.violation(f"removed jobs are still on {self._keepers()}")
        await trio.sleep(10)
        if keepers := self._keepers():
            scene.violation(f"removed jobs have come back on {keepers}")

    def _keepers(self) -> list[str]:
        return [host.name for host in self._up if any(self._has(host, id_) for id_ in self._jobs)]

    def _has(self, host: Host, job: JobId) -> bool:
        assert host.peer is not None
        return host.peer.jobs.get(job) is not None
