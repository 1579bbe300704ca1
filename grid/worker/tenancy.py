"""Keeps a job's workspace (its folder and processes on this machine) open across Raft terms.

The trio task that leads a job ends with the leader's term. If it owned the workspace, that would
kill processes that may have done hours of work. A `Tenancy` therefore holds the workspace open in a
trio task of its own. One other task at a time, the tenant, uses it:

    async with tenancy.enter(find_holders):
        workspace = await tenancy.opened()
        ...
        tenancy.pass_on()  # Without this call, the workspace closes after the block.

An error in the workspace cancels the tenant's block and is raised there. The processes are killed
only after that block has ended.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING

import trio

from grid.protocol.errors import PeerError
from grid.storage.job_blobs import FindHolders, JobData, no_holders

if TYPE_CHECKING:
    from grid.protocol.job import JobId
    from grid.worker.workspace import Services, Workspace

Opener = Callable[[JobData, trio.Nursery], AbstractAsyncContextManager["Workspace"]]


class Tenancy:
    """One workspace, which begins to open at once. Its first tenant must `enter` it.

    `_tenant_scope` and `_tenant_left` belong to the current tenant's block, so each `enter`
    replaces them.
    """

    place: Workspace
    """The workspace. This attribute is set by the time that `opened` returns."""
    nursery: trio.Nursery
    """The nursery for work that lasts as long as the workspace."""

    def __init__(self, job: JobId, services: Services, opener: Opener) -> None:
        self._find: FindHolders = no_holders
        self.closed = trio.Event()
        self._opened = trio.Event()
        self._closing = trio.Event()
        self._owner_scope = trio.CancelScope()
        self._tenant_scope = trio.CancelScope()
        self._tenant_left = trio.Event()
        self._is_passed_on = False
        self._error: Exception = PeerError("the job's workspace was closed")
        data = JobData(
            job,
            services.store,
            services.fetcher,
            lambda blob: self._find(blob),
            services.count_slots,
        )
        services.nursery.start_soon(self._own_workspace, opener, data)

    @property
    def is_open(self) -> bool:
        """True until the workspace begins to close."""
        return not self._closing.is_set()

    @asynccontextmanager
    async def enter(self, find: FindHolders) -> AsyncIterator[None]:
        """Use the workspace, and close it afterwards unless `pass_on` was called.

        The block begins at once, and must wait for `opened` before it uses `place`.
        """
        self._find = find
        self._tenant_left = trio.Event()
        self._is_passed_on = False
        try:
            with trio.CancelScope() as self._tenant_scope:
                if not self.is_open:
                    self._tenant_scope.cancel()
                yield
        finally:
            self._tenant_left.set()
            if not self._is_passed_on:
                await self.aclose()
        if self._tenant_scope.cancelled_caught:
            raise self._error

    async def opened(self) -> Workspace:
        """Wait until the workspace is open, and return it."""
        await self._opened.wait()
        return self.place

    def pass_on(self) -> None:
        """Leave the workspace open after the block. The next tenant must `enter` or `aclose` it."""
        self._is_passed_on = True

    async def aclose(self) -> None:
        """Kill the processes and remove the folder, even if the caller is cancelled."""
        self._closing.set()
        if not self._opened.is_set():
            self._owner_scope.cancel()
        with trio.CancelScope(shield=True):
            await self.closed.wait()

    async def _own_workspace(self, opener: Opener, data: JobData) -> None:
        try:
            with self._owner_scope:
                async with trio.open_nursery() as self.nursery:
                    async with opener(data, self.nursery) as self.place:
                        self._opened.set()
                        try:
                            await self._closing.wait()
                        finally:
                            await self._cancel_tenant()
                    self._owner_scope.cancel()
        except Exception as error:
            self._error = error
        finally:
            await self._cancel_tenant()
            self.closed.set()

    async def _cancel_tenant(self) -> None:
        """Cancel the tenant's block and wait, so that it can't mistake our kills for crashes."""
        self._closing.set()
        self._tenant_scope.cancel()
        with trio.CancelScope(shield=True):
            await self._tenant_left.wait()
