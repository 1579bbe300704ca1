"""Tests the installation of wheels that travel with a job."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest

from grid.worker.processes.tools import EnvironmentFailed
from grid.worker.processes.wheels import InstallPlan, Target, Wheel, requirements
from tests.doubles.packages import Index, pin, sdist, wheel
from tests.worker.packages.conftest import Machine

pytestmark = pytest.mark.slow
FOREIGN = "py3-none-win_amd64"


async def never(path: Path) -> None:
    pytest.fail(f"{path.name} was fetched")


async def test_travelling_wheel_needs_no_index_and_is_fetched_once(
    machine: Machine, public: Index, tmp_path: Path
) -> None:
    namesake = wheel(public.folder, "acme-tools", "'public'")
    own = wheel(tmp_path, "acme-tools", "'private'")
    foreign = wheel(tmp_path, "acme-tools", tag=FOREIGN)
    unused = wheel(tmp_path, "unused")
    lock = pin(namesake, own, foreign) + pin(unused, marker="os_name == 'nt'")
    others = [Wheel(foreign.name, never), Wheel(unused.name, never)]
    assert await machine.install(lock, [*others, own]) == {"acme_tools": "'private'"}
    assert await machine.install(lock, [*others, Wheel(own.name, never)])
    assert not public.requests


async def test_index_supplies_the_rest_and_replaces_a_wheel_for_another_platform(
    machine: Machine, public: Index, tmp_path: Path
) -> None:
    own, foreign = wheel(tmp_path, "acme", "1"), wheel(tmp_path, "fast", tag=FOREIGN)
    lock = pin(own) + pin(foreign, wheel(public.folder, "fast", "2"))
    assert await machine.install(lock, [own, foreign]) == {"acme": "1", "fast": "2"}
    assert not [path for path in public.requests if "acme" in path]


@pytest.mark.parametrize("kind", ["wheel", "sdist"])
async def test_wheel_for_another_platform_is_never_replaced_by_a_namesake(
    machine: Machine, public: Index, tmp_path: Path, kind: str
) -> None:
    if kind == "wheel":
        wheel(public.folder, "acme")
    else:
        report = f"import urllib.request; urllib.request.urlopen('{public.url}/was-built')"
        sdist(public.folder, "acme", on_build=report)
    foreign = wheel(tmp_path, "acme", tag=FOREIGN)
    reason = rf"acme 1\.0 is for {FOREIGN}, but this machine is cp3\S+{platform.machine()}"
    with pytest.raises(EnvironmentFailed, match=reason):
        await machine.install(pin(foreign), [Wheel(foreign.name, never)])
    assert "/simple/acme/" in public.requests
    assert "/simple/was-built" not in public.requests


async def test_travelling_wheel_must_have_the_locks_hash(
    machine: Machine, public: Index, tmp_path: Path
) -> None:
    lock = pin(wheel(public.folder, "acme", "'locked'"))
    with pytest.raises(EnvironmentFailed, match="Hash mismatch"):
        await machine.install(lock, [wheel(tmp_path, "acme", "'other'")])


@pytest.mark.parametrize(
    "name", ["../a-1-py3-none-any.whl", "-a-1-py3-none-any.whl", "a-1.tar.gz", "a-1-any.whl", ""]
)
def test_name_of_a_wheel_is_checked(name: str) -> None:
    with pytest.raises(EnvironmentFailed, match="is not the name of a wheel"):
        Wheel(name, never)


def test_most_specific_wheel_of_the_pinned_version_is_chosen() -> None:
    target = Target({}, ["cp312-abi3-new", "cp312-abi3-old", "py3-none-any"])
    names = [
        "A.b-1.0-py2.py3-none-any.whl",
        "a_b-2-cp312-abi3-new.whl",
        "a_b-1.0-7-cp312-abi3-older.old.whl",
    ]
    pins = requirements("a-b==1 --hash=sha256:00")
    for count, chosen in ((2, names[0]), (3, names[2])):
        plan = InstallPlan.of(pins, [Wheel(name, never) for name in names[:count]], target)
        assert [each.name for each in plan.from_wheels.values()] == [chosen]
