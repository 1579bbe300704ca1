"""A task's large file stays on two machines, whatever happens to them and to the job's leader."""

from __future__ import annotations

from collections import Counter
from functools import cache
from pathlib import Path

import pytest
import trio
from blake3 import blake3

from grid.ipc import wire
from grid.platform import stubs
from grid.protocol.traits import Trait
from grid.scheduler.output import output_files, pauses
from grid.storage.blobs.store import RESERVE_BYTES_MIN, BlobStore
from grid.worker import workspace_builder
from simulations import programs, world
from simulations.doubles import children
from simulations.doubles.session import TaskFailedError
from simulations.doubles.sources import here
from simulations.programs import Function
from simulations.scenario import Job, Scenario
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


TASKS = 12
SIZE = 100_000
FAILING = 5
"""The task of the function "odd" that raises an exception after it has written its file."""


@cache
def content(number):
    return bytes([number]) * SIZE


def blob(number):
    return blake3(content(number)).digest()


class Story(test_takeover.Story):
    """Each task writes a file. The script ends when `may_end` is set."""

    def prepare(self, monkeypatch):
        self.may_end, self.has_all = trio.Event(), trio.Event()
        self.runs, self.writers = Counter(), {}
        self.name_of = str
        self.refusals = 0
        task = children._Worker._task

        async def write(worker, function, number):
            self.runs[number] += 1
            path = Path(worker.spool, f"file-{number}-{self.runs[number]}")
            try:
                await worker.session.ask(lambda id_: wire.Need(id_, Trait.OUTPUTS))
            except TaskFailedError:
                self.refusals += 1
            else:
                await worker.child.work(0.5)
                path.write_bytes(content(number))  # noqa: ASYNC240
                await worker.session.ask(lambda id_: wire.Put(id_, str(path), file_of=number))
                self.writers[number] = here.get()
            return await task(worker, function, number)

        async def frames(script):
            number = 0
            async for _ in script.map(Function("odd", 0.1), range(TASKS)):
                if not isinstance(script, programs.Serial) and not self.refusals:
                    path = script._folder / self.name_of(number)
                    path.unlink(missing_ok=True)
                    whole = stubs.Content(blob(number), SIZE)
                    table_for(path).create(str(path), whole, SIZE, 0o644)
                    script._child.say(wire.Arrived(path.name, whole.blob))
                number += 1
            if not isinstance(script, programs.Serial):
                self.has_all.set()
                await self.may_end.wait()

        def table_in(workspace_folder):
            (folder := workspace_folder / "placeholders").mkdir(exist_ok=True)
            return stubs.Table(str(folder))

        def table_for(path):
            return table_in(next(each for each in path.parents if each.name == "work").parent)

        # Simulated peers have no sandbox, so they would otherwise have no stubs.
        table = property(lambda builder: table_in(builder.folder))
        monkeypatch.setattr(workspace_builder._Builder, "stubs", table)
        monkeypatch.setattr(children._Worker, "_task", write)
        monkeypatch.setitem(programs.PROGRAMS, "frames", frames)
        monkeypatch.setattr(test_takeover, "JOB", Job("frames", TASKS, 0.1))

    def holders(self, number):
        return [
            host
            for host in self.hosts
            if host.up and host.peer.services.store.pinned(blob(number))
            if host.peer.services.store.has(blob(number))
        ]

    async def ends(self, host):
        self.may_end.set()
        assert (await self.outcome(host))["state"] == "finished"

    async def fetch(self, host, number):
        entry = {"blob": blob(number).hex(), "whole": SIZE, "size": SIZE, "start": 0}
        params = {"job": self.job.id, "name": "file", "mode": 0o644, "time_ns": 0, **entry}
        data = bytearray()
        await host.ask("result_file", params, lambda name, _, body: data.extend(body))
        return data


@pytest.fixture
def play(monkeypatch, tmp_path):
    if not stubs.can_exist_in(tmp_path):
        pytest.skip("this file system has no file handles")

    def play(plot, peers):
        def make(*arguments):
            story = Story(*arguments)
            story.plot = plot
            story.prepare(monkeypatch)
            return story

        found = world.run(Scenario("files", "", peers=peers, slots=1), 1, make=make).violations
        assert not found, "\n".join(reversed(found))

    return play


@pytest.mark.parametrize("named_max", [10_000, 3], ids=["list", "pages"])
def test_two_machines_keep_each_file_until_the_job_is_forgotten(play, monkeypatch, named_max):
    async def plot(story, laptop, *others):
        monkeypatch.setattr(output_files, "NAMED_FILES_MAX", named_max)
        story.name_of = lambda number: str(max(1, number))
        await story.detach(replicas=2)
        await story.ends(laptop)
        assert (await story.ask(laptop, "show"))["files"] == TASKS - 1
        await trio.sleep(20)
        for host in others:
            await host.kill()
            host.start(story.nursery)
        # A peer keeps all its blobs for two minutes after a restart.
        await trio.sleep(130)
        for number in range(1, TASKS):
            assert len(set(story.holders(number)) - {laptop}) == 2
            assert laptop not in story.holders(number) or story.writers[number] is laptop
        assert await story.fetch(laptop, 1) == content(1)
        await story.ask(laptop, "forget")
        assert not any(story.holders(number) for number in range(TASKS))

    play(plot, 4)


def test_new_leader_neither_downloads_the_files_nor_repeats_their_tasks(play):
    async def plot(story, laptop, *others):
        await story.detach()
        await story.has_all.wait()
        await trio.sleep(3)
        before, runs = [story.holders(number) for number in range(TASKS)], story.runs.copy()
        await laptop.kill()
        await story.ends(others[0])
        for number, holders in enumerate(before):
            assert story.holders(number) == [host for host in holders if host is not laptop]
        assert story.runs == runs

    play(plot, 4)


@pytest.mark.parametrize("lost", [FAILING, pytest.param(FAILING + 1, marks=pytest.mark.slow)])
def test_task_runs_again_if_its_file_is_lost_by_the_end(play, lost):
    async def plot(story, laptop, *others):
        await story.detach()
        await story.has_all.wait()
        await trio.sleep(3)
        runs, holders = story.runs.copy(), story.holders(lost)
        for host in holders:
            host.peer.services.store._forget(blob(lost))
        for host in set(holders) - {laptop}:
            await host.kill()
            host.start(story.nursery)
            await trio.sleep(5)
        await story.ends(laptop)
        assert list(story.runs - runs) == [lost]
        assert await story.fetch(laptop, lost) == content(lost)

    play(plot, 4)


def limit_disks(story, monkeypatch, files):
    """Give each machine room for `files[0]` of the tasks' files, besides half of its reserve."""

    def leave_free(store, wanted):
        used = sum(store.has(blob(number)) for number in range(TASKS))
        return RESERVE_BYTES_MIN // 2 + (files[0] - used) * SIZE

    story.count("full disks")
    monkeypatch.setattr(BlobStore, "leave_free", leave_free)
    monkeypatch.setattr("grid.storage.blobs.store.RESERVE_BYTES_MAX", RESERVE_BYTES_MIN)


def test_job_pauses_while_the_disks_are_full_and_loses_nothing(play, monkeypatch):
    async def plot(story, laptop, desk):
        limit_disks(story, monkeypatch, files := [4])
        await story.detach()
        await trio.sleep(60)
        reasons = (await story.ask(desk, "explain"))["reasons"]
        assert reasons[0]["text"] == pauses.PAUSED
        assert (await story.ask(desk, "show"))["paused"] == pauses.WHY
        stderr = next(iter(laptop.peer.jobs.hosted_jobs())).output.stderr.read(0, 1000).decode()
        assert stderr.count(pauses.PAUSED) == 1
        assert 0 < story.runs.total() < TASKS
        files[0] = 10_000
        await story.ends(laptop)
        assert story.runs.total() == TASKS

    play(plot, 2)


def test_overwritten_files_make_room_for_new_ones(play, monkeypatch):
    async def plot(story, laptop, desk):
        limit_disks(story, monkeypatch, [4])
        story.name_of = lambda number: "model"
        await story.detach()
        with trio.fail_after(120):
            await story.has_all.wait()
        await story.ends(laptop)
        assert await story.fetch(laptop, TASKS - 1) == content(TASKS - 1)

    play(plot, 2)
