"""`grid shell JOB --with` chooses only what a shell lacks, and changes nothing that it has."""

from __future__ import annotations

import pytest

from grid.ipc import terminal
from grid.ipc.errors import PackError
from grid.packing.packages import additions
from grid.packing.packages.resolver import Resolver
from grid.packing.packages.shipment import ship
from tests.doubles.packages import sdist, serve, wheel

SHELL = terminal.Packages(
    Resolver.python, {"core": "1.0", "../odd": "1"}, {"core": ['speed; extra == "fast"']}
)


@pytest.fixture(autouse=True)
def _index(tmp_path, monkeypatch: pytest.MonkeyPatch):
    with serve(tmp_path / "index") as index:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("UV_DEFAULT_INDEX", index.url)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        wheel(index.folder, "core", version="2.0")
        wheel(index.folder, "plot", version="1.0", requires=("core",))
        wheel(index.folder, "plot", version="2.0", requires=("core>=2",))
        sdist(index.folder, "speed")
        yield


@pytest.mark.parametrize(
    ("named", "pins"), [("core", []), ("plot", ["plot==1.0"]), ("core[fast]", ["speed==1.0"])]
)
def test_only_the_missing_packages_are_chosen(named: str, pins: list[str]) -> None:
    assert [each.pin for each in additions.choose([named], SHELL, print).packages] == pins


@pytest.mark.parametrize("named", ["core==2.0", "plot>=2"])
def test_a_change_of_version_is_refused(named: str) -> None:
    with pytest.raises(PackError, match=r"has core 1\.0, .* to core 2\.0"):
        additions.choose([named], SHELL, print)


def test_a_host_without_an_index_gets_all_wheels(tmp_path) -> None:
    choice = additions.without_indexes(additions.choose(["plot", "speed"], SHELL, print))
    names = [path.rpartition("/")[2] for path in ship(choice, tmp_path).wheels]
    assert names == ["plot-1.0-py3-none-any.whl", "speed-1.0-py3-none-any.whl"]
