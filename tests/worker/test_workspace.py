"""Tests the workspaces (folders and processes) that a job has on one peer."""

from __future__ import annotations

import io
import tarfile
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import trio

from grid.worker.processes.environment import python_minor
from grid.worker.processes.spares import Spares
from grid.worker.slots import Slots
from grid.worker.workspace import Services
from grid.worker.workspace_builder import open_workspace
from tests.doubles.fakes import JOB, FakeData, FakeProcesses, FakeScheduler
from tests.doubles.material import THIEF, spec

SPEC = msgspec.structs.replace(spec(), python=python_minor())


class Pool:
    """A worker pool that gives each job fake processes, which take a while to end."""

    spares = Spares(cast(Any, None), is_wanted=False)

    async def open_job(self, **_: Any) -> Any:
        await trio.lowlevel.checkpoint()
        processes = cast(Any, FakeProcesses())
        processes.aclose = trio.lowlevel.checkpoint
        return processes


async def test_workspace_opens_while_an_earlier_one_closes(tmp_path: Path) -> None:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as tar:
        tar.addfile(tarfile.TarInfo(SPEC.script))
    async with trio.open_nursery() as nursery, AsyncExitStack() as first:
        services = Services(
            THIEF.id,
            "thief",
            tmp_path / "jobs",
            tmp_path / "workspaces",
            tmp_path / "envs",
            cast(Any, SimpleNamespace()),
            None,
            Slots(cast(Any, Pool()), 0),
            nursery,
        )

        def opened() -> Any:
            data = cast(Any, FakeData(tmp_path / "blobs", {SPEC.code.id: file.getvalue()}))
            data.close, data.serve = lambda: None, None
            return open_workspace(JOB, SPEC, services, cast(Any, FakeScheduler()), data, 1, nursery)

        earlier = await first.enter_async_context(opened())
        async with opened() as workspace:
            await first.aclose()
            assert not earlier.folder.exists()
            assert (workspace.folder / "code" / SPEC.script).exists()
            assert workspace.spool.folder.exists()
        assert list(services.workspaces.iterdir()) == []
