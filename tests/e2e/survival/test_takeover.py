"""Real peers that can't start a job. `tests/simulations/test_takeover.py` has many more cases."""

import pytest

from tests.doubles.packages import wheel
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import runs, until
from tests.e2e.survival import jobs
from tests.worker.test_environment import make_wheel

pytestmark = pytest.mark.slow

SCRIPT = GATE + "import grid\ngate()\nprint(sum(grid.map(abs, range(10))))\n"
HEADER = '# /// script\n# dependencies = ["tinypackage"]\n# ///\nimport tinypackage\n'


@pytest.fixture
def online(tmp_path):
    """Return uv's settings for a machine that has the package."""
    (tmp_path / "index").mkdir()
    make_wheel(tmp_path, "tinypackage", "ANSWER = 42\n")
    return {
        "UV_FIND_LINKS": str(tmp_path),
        "UV_DEFAULT_INDEX": (tmp_path / "index").as_uri(),
        "UV_CACHE_DIR": str(tmp_path / "cache"),
    }


def keep_from_installing(peer):
    """Put a file in the place of the peer's folder for environments."""
    (peer.home / "envs").rmdir()
    (peer.home / "envs").touch()


def start(grid, name, variables, *words):
    peer = grid.home(name)
    peer.wrapper = ["env", *(f"{key}={value}" for key, value in variables.items())]
    return peer.start(*words)


def explained(peer, job):
    return "\n".join(
        reason["text"] for reason in (jobs.ask(peer, "explain", job=job) or {}).get("reasons", ())
    )


@pytest.mark.clocks("failures")
def test_a_job_waits_on_machines_that_cannot_install_it_until_another_joins(grid, online, tmp_path):
    gate = Gate(tmp_path / "gate")
    laptop = start(grid, "laptop", online)
    one, two = (start(grid, name, online, laptop.invite) for name in ("one", "two"))
    jobs.see_each_other([laptop, one, two])
    keep_from_installing(one)
    keep_from_installing(two)
    done = laptop(
        "submit", "-d", "--replicas", "3", *gate.options, laptop.script(HEADER + SCRIPT), **online
    )
    job = done.out.strip()
    assert done.status == 0
    assert "Leave this machine on" in done.err
    assert "can't start the job: no environments can be stored" in done.err
    assert ": you can close" not in done.err
    until(lambda: gate.seen(laptop.id), "the script runs")
    laptop.kill()
    gate.open()
    until(
        lambda: "no environments can be stored" in explained(one, job),
        "the job waits, and says for what",
    )
    late = start(grid, "late", online, one.invite)
    runs(one("result", job), "45\n")
    assert one.show(job)["leader"] == late.id


@pytest.mark.clocks("failures")
def test_the_laptop_can_be_closed_once_one_replica_has_prepared_the_job(grid, online, tmp_path):
    gate = Gate(tmp_path / "gate")
    laptop = start(grid, "laptop", online)
    broken, sound = (start(grid, name, online, laptop.invite) for name in ("broken", "sound"))
    jobs.see_each_other([laptop, broken, sound])
    keep_from_installing(broken)
    accepted = laptop(
        "submit", "-d", "--json", *gate.options, laptop.script(HEADER + SCRIPT), **online
    ).json
    assert accepted["can_close"] is True
    laptop.kill()
    gate.open()
    runs(broken("result", accepted["job"]), "45\n")
    assert broken.show(accepted["job"])["leader"] == sound.id


def test_a_job_whose_packages_no_machine_can_install_fails(grid, online, tmp_path):
    laptop = start(grid, "laptop", online)
    jobs.see_each_other([laptop, start(grid, "desk", online, laptop.invite)])
    foreign = wheel(tmp_path / "wheels", "foreign", tag="py3-none-win_amd64")
    done = laptop("submit", "--with", str(foreign), laptop.script("import foreign"), **online)
    assert done.status == 125
    assert "the job's environment can't be built" in done.error
