"""Tests how one machine divides its slots, memory and GPUs, with real runners on virtual time."""

from collections import Counter

import pytest
import trio

from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.protocol.signed import StageOptions
from grid.worker.sharing.bids import HOLD_S_MAX, Bid
from grid.worker.sharing.turns import Party
from grid.worker.slots import Slots
from tests.doubles.fakes import DIGEST, FUNCTION, FakeChild, FakeScheduler, Place

START_S = 0.05


class Worker(FakeChild):
    """A worker that spends its job's `task_s` on each task."""

    def __init__(self, job, devices):
        super().__init__()
        self.job, self.devices = job, devices
        self.task_s = job.task_s + job.load_s

    def limit_guest(self):
        pass

    def post(self, message, body=b""):
        super().post(message, body)
        if isinstance(message, wire.Run):
            self.job.machine.nursery.start_soon(self.work, message)

    async def work(self, run):
        self.job.began.append((trio.current_time(), run.stage))
        await trio.sleep(self.task_s)
        if not self.exited.is_set():
            self.job.done += 1
            self.finish(run, elapsed_us=int(self.task_s * 1e6))
        self.task_s = self.job.task_s


class Job:
    def __init__(
        self,
        machine,
        owner,
        task_s=1.0,
        tasks=2000,
        priority=0,
        load_s=0.0,
        is_query=False,
        **options,
    ):
        self.machine, self.task_s, self.load_s = machine, task_s, load_s
        self.began, self.workers, self.done = [], [], 0
        name = str(len(machine.jobs))
        party = Party(owner.encode(), name.encode(), priority, len(machine.jobs), is_query)
        folder = machine.folder / name
        self.place = Place(machine.nursery, folder, FakeScheduler(), machine.slots, party=party)
        self.place.processes.start_worker = self.start_worker
        self.runner = self.place.runner
        machine.jobs.append(self)
        self.add(0, tasks, **options)

    def add(self, stage, tasks, here=True, **options):
        store = self.runner.store
        store.add_stage(stage, StageOptions(**options), store.add_function(DIGEST, FUNCTION))
        if tasks:
            self.place.hold(0, tasks, here, stage)
            self.runner.push([TaskRange(stage, 0, tasks)])

    async def start_worker(self, gpu, devices):
        await trio.sleep(START_S)
        self.workers.append(Worker(self, devices))
        return self.workers[-1]


class Machine:
    def __init__(self, nursery, folder):
        self.nursery, self.folder, self.jobs = nursery, folder, []
        self.slots = Slots(None, 4)

    def job(self, owner, *arguments, **options):
        return Job(self, owner, *arguments, **options)

    async def use(self, seconds):
        """Return the average number of slots that each job uses during the next `seconds`."""
        used = Counter()
        for _ in range(100):
            await trio.sleep(seconds / 100 * 1.003)
            used.update({job: job.runner.busy / 100 for job in self.jobs})
        return [used[job] for job in self.jobs]


@pytest.fixture
async def machine(nursery, tmp_path, autojump_clock):
    made = Machine(nursery, tmp_path)
    nursery.start_soon(made.slots.watch)
    return made


@pytest.mark.slow
async def test_owner_with_three_jobs_gets_as_much_as_one_with_a_single_job(machine, autojump_clock):
    for owner in ("ann", "ann", "ann", "bob"):
        machine.job(owner)
    await trio.sleep(3)
    assert await machine.use(60) == pytest.approx([2 / 3, 2 / 3, 2 / 3, 2], abs=0.1)


@pytest.mark.slow
async def test_one_slot_is_divided_by_time_and_not_by_tasks(machine, autojump_clock):
    machine.slots.total = 1
    machine.job("ann", 10.0)
    machine.job("bob", 1.0)
    assert await machine.use(200) == pytest.approx([0.5, 0.5], abs=0.05)


@pytest.mark.slow
async def test_newcomer_neither_waits_nor_catches_up_with_the_past(machine, autojump_clock):
    machine.slots.total = 1
    machine.job("ann")
    machine.job("bob")
    await trio.sleep(100.5)
    cyd = machine.job("cyd")
    assert await machine.use(15) == pytest.approx([1 / 3] * 3, abs=0.1)
    assert cyd.began[0][0] < 103


@pytest.mark.slow
async def test_slot_waits_for_the_worker_of_the_job_whose_turn_it_is(machine, autojump_clock):
    machine.slots.total = 1
    ann = machine.job("ann", 3600.0)
    await trio.sleep(3000)
    bob = machine.job("bob", tasks=5)
    await trio.sleep(610)
    assert (ann.done, bob.done) == (1, 5)
    assert [worker.why for worker in ann.workers] == [""], "nothing is killed for fairness"
    assert ann.runner.busy == 1, "an unused share goes to the others"


async def test_slot_waits_for_the_arguments_of_the_job_whose_turn_it_is(machine, autojump_clock):
    machine.slots.total = 1
    ann, bob = machine.job("ann", 10.0), machine.job("bob", tasks=0)
    bob.place.fetches.gate = arrived = trio.Event()
    await trio.sleep(1)
    bob.add(1, 1, here=False)
    await trio.sleep(12)
    assert ann.runner.busy == 0
    arrived.set()
    await trio.sleep(2)
    assert bob.done == 1


@pytest.mark.slow
async def test_priority_orders_only_the_owners_own_jobs(machine, autojump_clock):
    machine.job("ann")
    machine.job("ann", priority=5)
    machine.job("bob", priority=-5)
    await trio.sleep(3)
    assert await machine.use(20) == pytest.approx([0, 2, 2], abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["ann", "bob"])
async def test_task_that_needs_the_whole_machine_gets_its_half(machine, owner, autojump_clock):
    machine.job("ann", 0.7)
    await trio.sleep(0.3)
    machine.job(owner, 3.0, cpus=4)
    assert await machine.use(100) == pytest.approx([2, 2], abs=0.2)


async def test_wide_stage_is_not_starved_by_a_later_stage_of_its_job(machine, autojump_clock):
    job = machine.job("ann", tasks=1)
    await trio.sleep(0.5)
    job.add(1, 1, cpus=4)
    job.add(2, 1000)
    await trio.sleep(3)
    assert [stage for _, stage in job.began][:3] == [0, 1, 2]


@pytest.mark.slow
async def test_memory_is_held_back_without_keeping_slots_empty(machine, autojump_clock):
    machine.slots.memory_bytes = 8
    machine.job("ann", 0.7, memory_bytes=4)
    machine.job("cyd")
    await trio.sleep(2)
    large = machine.job("bob", tasks=3, memory_bytes=8)
    assert sum(await machine.use(15)) > 3.9
    assert large.done == 3


async def test_task_that_waits_for_a_gpu_keeps_no_slot_empty(machine, autojump_clock):
    machine.slots.gpus.devices = ("0",)
    machine.job("ann", gpus=1)
    machine.job("bob")
    await trio.sleep(2)
    assert await machine.use(20) == pytest.approx([1, 3], abs=0.05)


async def test_parts_fill_one_gpu_before_the_next(machine, autojump_clock):
    machine.slots.total = 20
    machine.slots.gpus.devices = ("2", "3")
    parts = machine.job("ann", 60.0, tasks=10, gpus=0.1)
    whole = machine.job("bob", 60.0, gpus=1)
    await trio.sleep(1)
    assert len({worker.devices for worker in parts.workers}) == 1
    assert (parts.runner.busy, whole.runner.busy) == (10, 1)
    assert {*parts.workers[0].devices, *whole.workers[0].devices} == {"2", "3"}


@pytest.mark.slow
async def test_two_jobs_on_one_gpu_do_more_than_load_their_models(machine, autojump_clock):
    machine.slots.gpus.devices = ("0",)
    jobs = [machine.job(owner, load_s=10.0, gpus=1) for owner in ("ann", "bob")]
    for _ in range(400):
        await trio.sleep(1)
        assert sum(not each.exited.is_set() for job in jobs for each in job.workers) <= 1
    assert all(job.done > 120 for job in jobs)


@pytest.mark.slow
async def test_owner_with_many_slots_still_gets_turns_on_the_gpu(machine, autojump_clock):
    machine.slots.gpus.devices = ("0",)
    machine.job("ann")
    machine.job("bob", gpus=1)
    machine.job("ann", gpus=1)
    assert (await machine.use(100))[1:] == pytest.approx([0.5, 0.5], abs=0.1)


async def test_gpu_that_is_no_longer_offered_gets_no_further_task(machine, autojump_clock):
    machine.slots.gpus.devices = ("0",)
    job = machine.job("ann", gpus=1)
    await trio.sleep(0.5)
    machine.slots.gpus.devices = ("1",)
    await trio.sleep(5)
    assert (job.workers[0].devices, len(job.workers[0].runs)) == (("0",), 1)
    assert job.done >= 4


async def test_uncounted_worker_is_replaced_when_the_offered_gpus_change(machine, autojump_clock):
    machine.slots.total, machine.slots.gpus.devices = 1, ("0", "1")
    job = machine.job("ann", tags=("gpu",))
    await trio.sleep(0.5)
    machine.slots.gpus.devices = ("1",)
    await trio.sleep(5)
    assert [len(worker.runs) > 1 for worker in job.workers] == [False, True]


async def test_bid_that_gets_no_answer_holds_its_slots_only_briefly(machine, autojump_clock):
    ann = machine.job("ann", 10.0)
    await trio.sleep(1)
    party = Party(b"bob", b"elsewhere")
    machine.slots.bids[party] = Bid(party, lambda: True)
    assert machine.slots.open_to(party) == 0
    await trio.sleep(9.5)
    assert (ann.runner.busy, machine.slots.open_to(party)) == (2, 2)
    await trio.sleep(HOLD_S_MAX)
    assert (ann.runner.busy, machine.slots.open_to(party)) == (4, 0)


async def test_free_gpu_is_kept_while_the_other_one_is_being_vacated(machine, autojump_clock):
    machine.slots.gpus.devices = ("0", "1")
    machine.job("ann", 1.0, gpus=1)
    machine.job("ann", 1.3, gpus=1)
    await trio.sleep(2)
    large = machine.job("bob", tasks=1, gpus=2)
    await trio.sleep(10)
    assert large.done == 1
