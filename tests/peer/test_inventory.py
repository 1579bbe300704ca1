"""Tests what `explain`, `status` and `grid.slots()` say about resources, on simulated grids."""

from __future__ import annotations

import json
import re
from collections import Counter
from contextlib import suppress

import msgspec
import pytest
import trio

from grid.ipc.answers.jobs import Reason
from grid.ipc.control_client import ControlError
from grid.peer.members import inventory, polling
from grid.peer.members.inventory import Inventory
from grid.platform.nvidia import Card
from grid.scheduler.waiting import progress_text
from grid.worker import gpu_devices
from grid.worker.processes.environment import python_minor
from simulations import programs, world
from simulations.doubles.session import segment
from simulations.doubles.sources import here
from simulations.host import Host
from simulations.programs import Function
from simulations.scenario import Scenario
from tests.peer import test_links

pytestmark = pytest.mark.slow


GIB = 1 << 30


async def endless(script):
    """Start tasks that outlast the test, with the job's own options."""
    stage = script.session.open(Function("slow", 1e7).dump(), "slow", ordered=True)
    stage.page([segment(list(range(script.tasks)))], final=True)
    await trio.sleep_forever()


class Story(test_links.Story):
    """A world in which `described` counts the requests for each machine's account."""

    described: Counter[str]

    async def submit(self, host, name, tasks, **options):
        archive, told = self.folder / f"{name}.tar", {}
        world._pack(archive, json.dumps(["endless", tasks, 0.0]).encode())
        submission = {"name": name, "script": "job.py", "argv": [], "code": str(archive)}
        submission |= {"python": python_minor(), "options": {"strict": True, **options}}

        async def watch():
            # A script that is watched starts at once on its submitter, so that its tasks wait.
            with suppress(ControlError):
                await host.ask(
                    "submit", {"submission": submission}, lambda _, data, body: told.update(data)
                )

        self.nursery.start_soon(watch)
        await trio.sleep(5)
        return told["job"]


def slots_of(host):
    return host.peer.services.slots


async def explain(host, job):
    """Return the lines of `grid explain` with their codes, without jobs' ids and owners' names."""
    reasons = (await host.ask("explain", {"job": job}))["reasons"]
    return [
        (each["code"], re.sub(r"\S+'s (\w+) \(\w{8}\)", r"\1", each["text"])) for each in reasons
    ]


@pytest.fixture
def play(monkeypatch):
    """A function that runs a plot."""
    answer, described = Inventory.answer, Counter()
    monkeypatch.setitem(programs.PROGRAMS, "endless", endless)
    # That check of the GPUs' leases knows only the jobs of a scenario's file.
    monkeypatch.setattr(Host, "_check_gpus", lambda host: None)
    monkeypatch.setattr(gpu_devices, "card_of", {"0": Card("GPU-0", "NVIDIA A2", 16 * GIB)}.get)

    def play(plot, peers=3, dht=False):
        async def counted(*arguments):
            described[here.get().name] += 1
            return await answer(*arguments)

        def make(*arguments):
            story = Story(*arguments)
            story.plot, story.described = plot, described
            return story

        monkeypatch.setattr(Inventory, "answer", counted)
        scenario = Scenario("inventory", "", peers=peers, dht=dht)
        violations = world.run(scenario, 1, make=make).violations
        assert not violations, "\n".join(violations)

    return play


def test_a_laptop_is_told_who_holds_the_tagged_machine_and_since_when(play):
    async def plot(story, laptop, big, plain):
        await story.start(laptop, big, plain, settle_s=2)
        slots_of(laptop).total = 0
        slots_of(big).tags |= {"big"}
        first = await story.submit(big, "sweep", 8)
        began_s = laptop.wall_s()
        await trio.sleep(21)
        job = await story.submit(laptop, "mine", 3, tags=["big"])
        waits, (code, text) = await explain(laptop, job)
        assert waits == ("no-tag", "3 tasks are waiting for a machine with the tag big: h1")
        assert code == "busy"
        assert re.fullmatch(r"sweep has held 2 slots on h1 for up to 3\ds", text)
        holder = (await plain.ask("explain", {"job": job}))["reasons"][1]["holder"]
        assert (holder["job"], holder["owner"]) == (first, big.identity.id.hex())
        assert began_s - 10 < holder["since_s"] < began_s

        untagged = await story.submit(laptop, "other", 1)
        (code, _), (_, text) = await explain(laptop, untagged)
        assert code == "no-slot"
        assert text.startswith("sweep has held 4 slots on h1 and h2 for")
        answer = await laptop.ask("explain", {"job": untagged})
        reasons = msgspec.convert(answer["reasons"], list[Reason])
        line = f"other jobs hold the slots (see: grid explain {untagged[:8]})"
        assert progress_text(reasons, bytes.fromhex(untagged)) == line

        slots_of(big).rest("paused")
        await trio.sleep(1)
        assert await explain(laptop, job) == [waits, ("resting", "h1 rests: paused")]

    play(plot)


@pytest.mark.parametrize(
    ("options", "code", "told"),
    [
        (
            {"tags": ["big"]},
            "no-tag",
            "the tag big. On a suitable machine, type: grid set --add-tag big",
        ),
        ({"gpus": 2}, "no-gpu", "2 GPUs. On a machine with GPUs, type: grid set --gpus all"),
        (
            {"gpus": 1, "tags": ["ssd"]},
            "no-gpu",
            "the tag ssd and 1 GPU together. On a machine with GPUs, type: grid set --gpus all. "
            "On a suitable machine, type: grid set --add-tag ssd",
        ),
        ({"memory": 1 << 50}, "no-memory", "1024 TiB of memory. Ask for less memory"),
    ],
)
def test_what_no_machine_has_is_named_with_a_remedy(play, options, code, told):
    async def plot(story, desk, other):
        await story.start(desk, other, settle_s=2)
        slots_of(desk).tags |= {"ssd"}
        slots_of(other).gpus.devices = ("0",)
        waits, missing = await explain(desk, await story.submit(desk, "mine", 1, **options))
        assert (waits[0], missing[0]) == (code, "no-machine")
        assert missing[1].startswith(f"no machine that runs tasks has {told}")

    play(plot, 2)


def test_a_large_task_and_a_higher_priority_are_named(play):
    async def plot(story, desk):
        await story.start(desk, settle_s=2)
        await story.submit(desk, "small", 1)
        large = await story.submit(desk, "large", 1, cpus=2, priority=5)
        told = dict(await explain(desk, await story.submit(desk, "mine", 1)))
        assert list(told) == ["no-free-slot", "busy", "held-back", "priority"]
        assert told["held-back"] == (
            "the free slots on h0 are held back for a task of large, which needs 2 at once"
        )
        assert told["priority"].startswith("large goes first")
        told = dict(await explain(desk, large))
        assert "a task of this job" in told["held-back"]
        assert "priority" not in told
        assert (await desk.ask("show", {"job": large}))["priority"] == 5

    play(plot, 1)


def test_gpus_and_their_holder_are_seen_through_a_relay(play, monkeypatch):
    # The peers run in containers, and must offer no more memory than those have.
    monkeypatch.setattr("grid.platform.capacity.memory_bytes", lambda: 3 * GIB)

    async def plot(story, vm, desk, laptop):
        story.homes(desk, laptop)
        await story.start(vm, desk, laptop, settle_s=5)
        slots_of(desk).tags |= {"big"}
        slots_of(desk).gpus.devices = ("0",)
        await story.submit(desk, "train", 1, gpus=0.75)
        waits, held = await explain(laptop, await story.submit(laptop, "mine", 1, gpus=1))
        assert waits == ("queued", "1 task is waiting for room on h1")
        assert held[1].startswith("train has held 1 slot and 0.75 GPUs on h1 for")
        row = await test_links.row(laptop, desk)
        assert (row["link"], row["tags"], row["gpus_busy"]) == ("relayed", ["big", "gpu"], 0.75)
        (gpu,) = row["gpus"]
        assert (gpu["id"], gpu["name"], gpu["memory_bytes"]) == ("0", "NVIDIA A2", 16 * GIB)
        assert row["memory_bytes"] == slots_of(desk).memory_bytes == 3 * GIB
        assert await laptop.peer.inventory.count_slots() == (6, "")

    play(plot, dht=True)


def test_progress_lines_ask_little_and_not_at_all_while_tasks_run(play):
    async def plot(story, laptop, *others):
        await story.start(laptop, *others, settle_s=2)
        slots_of(laptop).total = 0
        told = []

        async def follow(job):
            with trio.move_on_after(20):
                await laptop.ask("wait", {"job": job}, lambda _, data, body: told.append(data))

        # Detaching asks whether another machine runs tasks. Only the following is counted.
        job = await story.submit(others[0], "sweep", 20)
        story.described.clear()
        await follow(job)
        assert not story.described
        job = await story.submit(laptop, "mine", 1)
        story.described.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(follow, job)
        assert told[-1]["text"].startswith("other jobs hold the slots")
        assert story.described.total() <= 20 * inventory.PROGRESS_REQUESTS_PER_S + len(others)

    play(plot, 4)


async def timed_count(host):
    began_s = trio.current_time()
    return *await host.peer.inventory.count_slots(), trio.current_time() - began_s


def test_slots_waits_for_a_slow_machine_and_then_remembers_it(play):
    async def plot(story, desk, slow):
        await story.start(desk, slow, settle_s=2)
        answer = slow.peer.router.requests[inventory.Describe]

        async def late(*arguments):
            await trio.sleep(3)
            return await answer(*arguments)

        slow.peer.router.requests[inventory.Describe] = late
        assert (await timed_count(desk))[:2] == (4, "")
        await trio.sleep(60)
        count, warning, took_s = await timed_count(desk)
        assert (count, warning) == (4, "")
        assert took_s < 2 * polling.UPDATE_S

    play(plot, 2, dht=True)


def test_slots_warns_of_a_dead_machine_and_waits_for_it_only_once(play):
    async def plot(story, desk, other, dead):
        await story.start(desk, other, dead, settle_s=2)
        await dead.kill(silent=True)
        count, warning, took_s = await timed_count(desk)
        assert warning == "grid.slots() may be too low: h2 did not answer. See: grid status"
        assert count == 4
        assert took_s < inventory.COUNT_S + 1
        for _ in range(20):
            count, warning, took_s = await timed_count(desk)
            assert count == 4
            assert took_s < 0.1
            await trio.sleep(1)
        assert not warning
        slots_of(other).rest("paused")
        assert (await timed_count(desk))[:2] == (2, "")

    play(plot, dht=True)
