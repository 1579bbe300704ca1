"""The advice names each cause in made-up traces, and stays silent about healthy ones."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from cli.records import Advice
from cli.trace.advice import advice
from cli.trace.speeds import slow_machines
from grid.protocol.reports import trace
from tests.cli.watching.made_traces import MIB, MadeJob, id_of, us

pytestmark = pytest.mark.slow


@pytest.fixture
def job() -> MadeJob:
    return MadeJob()


def said(job: MadeJob, without: str = "") -> Advice:
    found = advice(job.trace(without))
    assert found is not None
    return found


# ---- one slow task ----


def test_one_slow_task_is_named_with_its_arguments_and_machine(job):
    job.map([0.5] * 30)
    job.task("b", (0, 30), 5, 40)
    text = "one task took 40s of 45s: task 0:30, work(30), on b"
    assert said(job) == Advice("slow_task", text, id_of("b"), (0, 30))


def test_only_task_is_not_slow_even_if_it_has_failed(job):
    job.task("b", (0, 0), 0, 40, trace.RAISED)
    assert advice(job.trace()) is None


def test_actor_is_not_a_slow_task(job):
    job.map([0.5] * 30)
    job.task("b", (1, 0), 0, 45, trace.RUNNING, function="actor Counter")
    assert advice(job.trace()) is None


def test_second_copy_of_a_running_slow_task_does_not_hide_it(job):
    job.map([0.5] * 30)
    job.task("b", (0, 30), 5, 40, trace.RUNNING)
    job.task("c", (0, 30), 6, 39, trace.RUNNING)
    assert said(job).text == "one task has taken 40s of 45s: task 0:30, work(30), on b"


def test_slow_task_that_starts_again_after_a_takeover_counts_with_all_its_runs(job):
    job.map([0.5] * 30)
    job.task("a", (0, 30), 5, 20, trace.STOPPED)
    job.take_over("b", 60)
    job.task("c", (0, 30), 85, 30)
    job.task("b", (0, 30), 86, 29, trace.STOPPED)
    assert said(job).text.startswith("one task took 50s of 1m 55s, in several runs: task 0:30")


def test_slow_task_is_found_in_a_coarsened_trace(job):
    job.map([0.01] * 6000)
    job.task("b", (0, 6000), job.now_s, 40)
    assert said(job).task == (0, 6000)


def test_advice_has_no_control_characters(job):
    job.map([0.5] * 30)
    job.task("b", (0, 30), 5, 40, arguments="('a\nb\x1b[2J\x07')")
    assert said(job).text.isprintable()


# ---- the script and the installation ----


def test_serial_script(job):
    for _ in range(10):
        job.script(7)
        job.map([1] * 9)
    assert said(job).text == (
        "the script itself ran alone for 70 % of the time (1m 10s of 1m 40s). "
        "To spread that work too, move it into tasks"
    )


def test_plain_script_gets_no_advice(job):
    job.script(100)
    assert advice(job.trace()) is None


def test_serial_script_in_many_steps_is_found_in_a_coarsened_trace(job):
    for _ in range(1000):
        job.script(0.07)
        job.map([0.03] * 3)
    assert "70 %" in said(job).text


def test_long_takeover_does_not_hide_a_serial_script(job):
    job.script(10)
    job.map([1] * 6)
    job.take_over("b", 100)
    job.script(10)
    job.map([1] * 6, "bc")
    assert said(job).code == "serial_script"


def test_long_installation(job):
    job.span("a", trace.INSTALL, 0, 30)
    job.map([1] * 30)
    assert said(job).text == "installing the job's packages on a took 30s of 40s"


def test_longer_installation_that_kept_nobody_waiting_is_not_blamed(job):
    job.span("a", trace.INSTALL, 0, 30)
    job.map([1] * 35, "a")
    job.span("b", trace.INSTALL, 30, 65)
    assert said(job).text == "installing the job's packages on a took 30s of 1m 05s"


def test_job_that_has_moved_has_waited_for_two_installations(job):
    job.span("a", trace.INSTALL, 0, 20)
    job.map([1] * 5, "a")
    job.span("b", trace.INSTALL, 25, 50)
    job.map([1] * 5, "b")
    assert said(job).text == "installing the job's packages on b and a took 45s of 55s"


# ---- a slow link ----


def test_large_results_from_a_helper(job):
    job.map([0.5] * 30)
    job.results("c", 0, 10, 10_000_000, mbit=20)
    text = (
        "sending results from c to a took 40s of 40s: "
        "the link carried 95.4 MiB of them at 20 Mbit/s"
    )
    assert said(job) == Advice("slow_link", text, id_of("c"))


def test_helpers_that_take_turns_on_the_leaders_link_point_to_the_leader(job):
    job.map([1] * 45)
    job.results("b", 15, 3, 10_000_000, mbit=20)
    job.results("c", 27, 3, 10_000_000, mbit=20)
    found = said(job)
    assert found.peer == id_of("a")
    assert found.text.startswith("sending results from b and c to a took 24s of 39s")


def test_large_results_that_queue_up_are_named_while_the_workers_are_still_busy(job):
    job.map([0.5] * 240)
    job.results("c", 0, 10, 10_000_000, mbit=20)
    assert said(job).peer == id_of("c")


def test_small_results_that_queue_up_are_named_while_the_workers_are_still_busy(job):
    job.map([0.5] * 180)
    for number in range(1500):
        end_s = (number + 1) * 0.02
        job.span("c", trace.UPLOAD, end_s / 2 - 0.01, end_s, size=50_000, wait_us=us(end_s / 2))
    found = said(job)
    assert found.peer == id_of("c")
    assert found.text.endswith("at 20 Mbit/s")


def test_many_small_arguments_in_a_row(job):
    job.map([0.5] * 80, "ab")
    for number in range(500):
        job.span("c", trace.DOWNLOAD, number * 0.04, (number + 1) * 0.04, size=100_000)
    assert said(job).text.startswith("sending arguments and files to c took 20s of 20s: the link")


def test_input_that_is_still_arriving_has_no_rate_yet(job):
    job.map([0.5] * 80, "ab")
    job.span("c", trace.DOWNLOAD, 0, 20, count=0)
    assert said(job).text == "sending arguments and files to c took 20s of 20s"


def test_script_that_waits_for_a_download_is_not_serial(job):
    job.script(20)
    job.span("a", trace.DOWNLOAD, 1, 19, size=45_000_000)
    job.map([1] * 6)
    assert said(job).code == "slow_link"


def test_slow_link_of_a_machine_without_a_trace(job):
    job.map([0.5] * 30)
    job.results("c", 0, 10, 10_000_000, mbit=20)
    assert said(job, without="c").peer == id_of("c")


# ---- a slow machine ----


def test_slow_machine(job):
    job.map([0.5] * 180, slow={"c": 4})
    text = (
        "c was 4.0 times slower than the other machines: "
        "its 20 calls of work took 2.0s each, and theirs 500ms"
    )
    assert said(job) == Advice("slow_machine", text, id_of("c"))


@pytest.mark.parametrize("tasks", [300, 9000])
def test_slow_machine_with_uneven_tasks_and_a_takeover(job, tasks):
    rng = random.Random(1)
    job.map([rng.uniform(0, 60 / tasks) for _ in range(tasks // 2)], slow={"c": 5})
    job.take_over("c", 30)
    job.map([rng.uniform(0, 60 / tasks) for _ in range(tasks // 2)], "cb", slow={"c": 5})
    found = said(job)
    assert (found.code, found.peer) == ("slow_machine", id_of("c"))


# ---- memory ----


@pytest.mark.parametrize("seconds", [10, 1000])
def test_growing_task_is_named_for_its_memory_although_it_is_also_slow(job, seconds):
    job.map([0.5] * 6)
    job.task("b", (0, 6), 1, seconds)
    job.memory("b", 1, seconds, lambda at_s: ((0, 6), 20 + 500 * at_s / seconds))
    found = said(job)
    assert (found.code, found.peer, found.task) == ("memory", id_of("b"), (0, 6))
    assert found.text.startswith("one task grew in memory from 2")


@pytest.mark.parametrize("error", [trace.OUT_OF_MEMORY, "MemoryError"])
@pytest.mark.parametrize("seconds", [0.4, 10])
def test_task_that_runs_out_of_memory(job, seconds, error):
    job.task("b", (0, 0), 0, seconds, trace.RAISED, error=error, peak_bytes=500 * MIB)
    job.memory("b", 0, seconds, lambda at_s: ((0, 0), 20 + 500 * at_s / seconds))
    found = said(job)
    assert found.task == (0, 0)
    assert "ran out of memory" in found.text


def test_worker_that_grows_from_task_to_task(job):
    job.map([1] * 60)
    job.memory("b", 0, 20, lambda at_s: ((0, int(at_s)), 20 + 30 * int(at_s)))
    found = said(job)
    assert found.task is None
    assert found.text.startswith("a worker on b grew in memory from 20.0 MiB to 590.0 MiB")


# ---- healthy jobs ----


def nothing_recorded(job: MadeJob) -> None:
    job.lanes["a"].function("work")


def short_job(job: MadeJob) -> None:
    job.script(2)
    job.map([0.01] * 5 + [1])


def only_one_task(job: MadeJob) -> None:
    job.map([60])


def a_few_equal_long_tasks(job: MadeJob) -> None:
    job.map([0.1] * 20)
    job.map([60] * 4)


def first_of_equal_tasks_on_one_slot(job: MadeJob) -> None:
    job.map([0.1] * 20)
    job.task("a", (1, 3), job.now_s, 60, trace.RUNNING)


def long_task_beside_enough_other_work(job: MadeJob) -> None:
    job.map([30] + [1] * 60)


def tasks_that_get_longer(job: MadeJob) -> None:
    job.map([1.1**index / 1000 for index in range(100)], "ab")


def long_tasks_at_the_end(job: MadeJob) -> None:
    job.map([0.05] * 200 + [2] * 20)


def loop_of_small_maps(job: MadeJob) -> None:
    for _ in range(1500):
        job.span("b", trace.UPLOAD, job.now_s, job.now_s + 0.008, size=20_000, wait_us=us(0.1))
        job.script(0.005)
        job.map([0.001] * 2, "ab")


def wait_behind_another_job(job: MadeJob) -> None:
    job.script(6)
    job.now_s += 100
    job.map([0.1] * 30)


def replay_that_repeats_the_scripts_start(job: MadeJob) -> None:
    job.script(5)
    job.map([1] * 18)
    job.take_over("b", 3)
    job.script(5)
    job.map([1] * 8, "bc")


def download_that_hangs_until_a_takeover(job: MadeJob) -> None:
    job.map([1] * 12)
    job.take_over("b", 20)
    job.span("c", trace.DOWNLOAD, 4, 24)
    job.map([1] * 8, "bc")


def results_that_travel_while_the_next_task_runs(job: MadeJob) -> None:
    job.map([10] * 15)
    for start_s in range(10, 50, 10):
        job.results("c", start_s, 1, 15_000_000, mbit=20)


def bursts_of_results_on_a_busy_machine(job: MadeJob) -> None:
    job.map([1] * 90)
    for start_s in range(0, 30, 3):
        job.results("c", start_s, 4, 4_000_000, mbit=64)


def task_that_loads_much_and_keeps_it(job: MadeJob) -> None:
    job.map([60] * 3)
    job.memory("a", 0, 60, lambda at_s: ((0, 0), 20 + 400 * min(at_s, 5)))


def tasks_that_all_build_a_large_value(job: MadeJob) -> None:
    for index in range(12):
        job.task("a", (0, index), 5 * index, 5, peak_bytes=500 * MIB)
    job.memory("a", 0, 60, lambda at_s: ((0, int(at_s // 5)), 20 + 100 * (at_s % 5)))


@pytest.mark.parametrize(
    "scenario",
    [
        nothing_recorded,
        short_job,
        only_one_task,
        a_few_equal_long_tasks,
        first_of_equal_tasks_on_one_slot,
        long_task_beside_enough_other_work,
        tasks_that_get_longer,
        long_tasks_at_the_end,
        loop_of_small_maps,
        wait_behind_another_job,
        replay_that_repeats_the_scripts_start,
        download_that_hangs_until_a_takeover,
        results_that_travel_while_the_next_task_runs,
        bursts_of_results_on_a_busy_machine,
        task_that_loads_much_and_keeps_it,
        tasks_that_all_build_a_large_value,
    ],
)
def test_healthy_job_gets_no_advice(job, scenario: Callable[[MadeJob], None]):
    scenario(job)
    assert advice(job.trace()) is None


@pytest.mark.parametrize("tasks", [12, 40, 200])
def test_no_machine_is_blamed_for_drawing_long_tasks_by_chance(tasks):
    for seed in range(30):
        job, rng = MadeJob(), random.Random(seed)
        job.map([rng.expovariate(0.2) for _ in range(tasks)])
        assert not [*slow_machines(job.trace())], seed


@pytest.mark.parametrize("without", ["bc", "abc"])
def test_equal_tasks_on_machines_without_a_trace_leave_the_traced_one_unblamed(job, without):
    job.map([60] * 3)
    assert advice(job.trace(without)) is None
