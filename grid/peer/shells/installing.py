"""On a shell's host, installs the packages of `grid shell JOB --with`.

The user sends a lock and wheels, as for a new job, and they are installed as that job's would be:
into a cached environment, under this machine's rules for indexes and builds. The shell therefore
gains no right. The peer never writes where a job can. It only shows the environment in the job's
read-only folder, from which the shell server copies it (see `grid.worker.child.shell.layer`).

The stream carries the size of a tarball, the tarball, and `terminal.Installed` as a line of JSON.
The environment is shown until the user closes the stream.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from grid.ipc import terminal
from grid.peer.shells.copying import BROKEN, End
from grid.peer.wheels.cache import sha256_of
from grid.protocol.errors import PeerError
from grid.storage import trees
from grid.transport.streams import CHUNK_BYTES
from grid.worker import tarball
from grid.worker.processes import environment
from grid.worker.processes.members import IndexFailed
from grid.worker.processes.wheels import Wheel
from grid.worker.workspace import Services, Workspace
from grid.worker.workspace_builder import installer_for


async def serve(services: Services, workspace: Workspace, user: End) -> bool:
    """Serve one request, and return True."""
    assert workspace.spec is not None
    # Members supply only what the job's own lock has. If the index fails, the user sends wheels.
    installer = replace(installer_for(workspace.job, workspace.spec, services), members=None)
    with contextlib.suppress(OSError, *BROKEN):
        folder = Path(tempfile.mkdtemp(prefix="added-", dir=workspace.folder))
        try:
            try:
                await _receive(user, folder / "sent.tar", services)
                python, lock, wheels = await trio.to_thread.run_sync(_unpack, folder)
                with IndexFailed.recognized():
                    built = await environment.ensure(
                        lock, python, services.environments, services.nursery, installer, wheels
                    )
                await trio.to_thread.run_sync(_show, built.prefix, folder / "environment")
                answer = terminal.Installed(str(folder / "environment"))
            except (PeerError, OSError, ValueError) as error:
                answer = terminal.Installed("", str(error), isinstance(error, IndexFailed))
            await user.send_all(msgspec.json.encode(answer) + b"\n")
            while await user.receive_some(CHUNK_BYTES):
                pass
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(trees.remove, folder)
    return True


async def _receive(user: End, path: Path, services: Services) -> None:
    """Save the tarball. Raises PeerError if it is incomplete, or too large for this machine."""

    async def read() -> bytes:
        if data := await user.receive_some(CHUNK_BYTES):
            return bytes(data)
        raise PeerError("the packages have not arrived whole")

    head = b""
    while len(head) < terminal.SHIPMENT_SIZE.size:
        head += await read()
    [size] = terminal.SHIPMENT_SIZE.unpack_from(head)
    # The wheels take room twice: in the tarball, and unpacked from it.
    free_bytes = services.store.disk.available_bytes(path.parent)
    if 2 * size > min(free_bytes, services.limits.scratch_bytes or free_bytes):
        raise PeerError(f"{services.name} has too little room for the wheels")
    async with await trio.open_file(path, "wb") as file:
        size -= await file.write(head[terminal.SHIPMENT_SIZE.size :])
        while size > 0:
            size -= await file.write(await read())


def _unpack(folder: Path) -> tuple[str, str, list[Wheel]]:
    """Return the tarball's version of Python, its lock and its wheels."""
    sent = folder / "sent"
    tarball.unpack(folder / "sent.tar", sent)
    paths = sorted(sent.glob("wheels/*"))
    # The hash keeps a wheel with a false name out of the environments of other jobs.
    wheels = [replace(Wheel.local(path), content_id=sha256_of(path)) for path in paths]
    return (sent / "python").read_text(), (sent / "lock").read_text("utf-8"), wheels


def _show(prefix: str, target: Path) -> None:
    def link(source: str, copy: str) -> None:
        try:
            os.link(source, copy)
        except OSError:
            shutil.copy(source, copy)

    shutil.copytree(prefix, target, symlinks=True, copy_function=link)
