"""Real peers run a job whose private package has a namesake on their own index."""

import sysconfig

import pytest

from tests.doubles.packages import serve, wheel
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import runs, until
from tests.e2e.survival import jobs
from tests.e2e.survival.test_takeover import explained, start

pytestmark = pytest.mark.slow

SCRIPT = GATE + "import acme, grid\nprint(*set(grid.map(lambda _: gate() or acme.WHO, range(9))))"


@pytest.mark.clocks("failures")
def test_private_wheel_outlives_its_submitter_and_skips_another_platform(grid, tmp_path):
    tag = "py3-none-" + sysconfig.get_platform().replace("-", "_").replace(".", "_")
    gate = Gate(tmp_path / "gate")
    with serve(tmp_path / "public") as public:
        wheel(public.folder, "acme", "WHO = 'public'")
        usual = {"UV_DEFAULT_INDEX": public.url, "UV_CACHE_DIR": str(tmp_path / "cache")}
        laptop = start(grid, "laptop", usual)
        same = start(grid, "same", usual, laptop.invite)
        # Python reports the value of this variable as its platform.
        foreign = usual | {"_PYTHON_HOST_PLATFORM": "linux-riscv64"}
        other = start(grid, "other", foreign, laptop.invite)
        jobs.see_each_other([laptop, same, other])
        own = wheel(laptop.folder, "acme", "WHO = 'private'", tag=tag)
        words = "-d", "--replicas", "3", "--with", f"./{own.name}", *gate.options
        done = laptop("submit", *words, laptop.script(SCRIPT), **usual)
        assert done.status == 0, done.err
        job = done.out.strip()
        reason = f"wheel of acme 1.0 is for {tag}, but this machine is cp3"
        until(lambda: reason in explained(laptop, job), "the job says why it skips a machine")
        laptop.kill()
        gate.open()
        runs(other("result", job), "private\n")
        assert other.show(job)["leader"] == same.id
