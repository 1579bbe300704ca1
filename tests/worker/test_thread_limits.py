"""An explicit `--cpus` limits the threads of numerical libraries."""

from msgspec.structs import replace

from grid.ipc.thread_variables import DEFAULT_TO_OMP
from grid.platform import capacity
from grid.protocol.job import JobOptions
from grid.worker.thread_limits import added_to
from tests.peer.queue.test_reserving import SPEC

TWO = replace(SPEC, options=JobOptions(cpus=2), limits_threads=True)


def test_cores_that_the_user_has_not_chosen_limit_nothing():
    assert added_to({}, replace(TWO, limits_threads=False), 4) == {}


def test_users_own_variable_stays():
    env = added_to({"MKL_NUM_THREADS": "7"}, TWO, 4)
    assert (env["MKL_NUM_THREADS"], env["OMP_NUM_THREADS"]) == ("7", "2")


def test_users_limit_for_openmp_also_counts_for_blas():
    env = added_to({"OMP_NUM_THREADS": "7"}, TWO, 4)
    assert (env["OMP_NUM_THREADS"], env.get("OPENBLAS_NUM_THREADS")) == ("7", None)


def test_job_that_takes_a_small_machine_whole_gets_only_its_cores():
    spec = replace(TWO, options=JobOptions(cpus=4096))
    assert added_to({}, spec, 1)["OMP_NUM_THREADS"] == str(capacity.cpus())


def test_no_variable_outranks_the_limit_for_openmp_that_a_program_sets_later():
    assert added_to({}, TWO, 4).keys().isdisjoint(DEFAULT_TO_OMP)
