"""Provides a machine with its own settings of uv and pip, whose default index is on loopback."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from grid.worker.processes.environment import ensure, python_minor
from grid.worker.processes.installer import Installer
from grid.worker.processes.watch import Limits
from grid.worker.processes.wheels import Wheel
from grid.worker.sandbox.probe import probe
from grid.worker.sandbox.sandbox import Sandbox
from tests.doubles.packages import Index, serve


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home folder, which holds the only settings and caches that uv and pip see."""
    for name in list(os.environ):
        if name.startswith(("UV_", "PIP_", "XDG_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    folder = tmp_path / "home"
    for file in (".config/uv/uv.toml", "system/uv/uv.toml", "pip.conf"):
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).touch()
    monkeypatch.setenv("HOME", str(folder))
    monkeypatch.setenv("XDG_CONFIG_DIRS", str(folder / "system"))
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    # A test that falls back to PyPI by mistake must fail without reaching it.
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    return folder


@pytest.fixture
def public(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Index]:
    """The machine's default index."""
    with serve(home.with_name("public")) as index:
        monkeypatch.setenv("UV_DEFAULT_INDEX", index.url)
        yield index


@dataclass
class Machine:
    """Builds environments as a peer does."""

    cache: Path
    installer: Installer

    async def install(self, lock: str, wheels: Sequence[Wheel | Path] = ()) -> dict[str, str]:
        """Return the source of each module in the lock's environment."""
        sent = [Wheel.local(each) if isinstance(each, Path) else each for each in wheels]
        built = await ensure(lock, python_minor(), self.cache, None, self.installer, sent)
        return _modules(Path(built.sites[0]))


def _modules(site: Path) -> dict[str, str]:
    return {file.stem: file.read_text() for file in site.glob("[!_]*.py")}


@pytest.fixture(params=["sandbox", "plain"])
def machine(request: pytest.FixtureRequest, home: Path) -> Machine:
    """A machine that may build packages, once with a sandbox and once without."""
    if request.param == "sandbox" and not probe().bwrap:
        pytest.skip(probe().why)
    sandbox = Sandbox(probe().bwrap) if request.param == "sandbox" else None
    return Machine(home.with_name("environments"), Installer(sandbox, Limits("desk"), builds=True))
