"""Runs a submitted notebook with nbclient, and saves an executed copy beside it.

The driver runs this module as `__main__` in place of the job's script. nbclient would start the
kernel as a child process, which could not make calls on the grid. The kernel therefore runs on the
main thread of this process, and nbclient talks to it from a second thread.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import nbformat
from ipykernel.kernelapp import IPKernelApp
from jupyter_client.manager import AsyncKernelManager
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError
from tornado.ioloop import IOLoop

from grid.worker.child import import_path

COLOUR: Final = re.compile(r"\x1b\[[\d;]*m")


class _RunningKernel(AsyncKernelManager):  # type: ignore[misc]
    """Tells nbclient that it need not start a kernel."""

    has_kernel = True

    async def _async_is_alive(self) -> bool:
        return self.has_kernel

    is_alive = _async_is_alive


class _Client(NotebookClient):  # type: ignore[misc]
    """Also shows what the cells print as the job's output."""

    def output(self, outs: Any, msg: Any, display_id: Any, cell_index: int) -> Any:
        if msg["msg_type"] == "stream":
            stream = sys.__stdout__ if msg["content"]["name"] == "stdout" else sys.__stderr__
            print(msg["content"]["text"], end="", file=stream, flush=True)
        return super().output(outs, msg, display_id, cell_index)


def run(path: Path) -> None:
    """Run the notebook in its folder. If a cell fails, save the copy and raise SystemExit."""
    notebook = nbformat.read(path, as_version=4)
    # The cells after a failure must not keep the outputs of an earlier run.
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.update(outputs=[], execution_count=None)
    os.chdir(path.parent)
    try:
        # A socket's path has at most 103 bytes, and TMPDIR may be longer.
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            _execute(notebook, folder)
    except (CellExecutionError, DeadKernelError) as error:
        sys.exit(COLOUR.sub("", str(error)).strip())
    finally:
        nbformat.write(notebook, path.with_suffix(".executed.ipynb"))


def _execute(notebook: Any, folder: str) -> None:
    """Fill in the notebook's outputs. The kernel keeps its sockets and settings in `folder`."""
    app: Any = IPKernelApp.instance(
        transport="ipc",
        ip=f"{folder}/socket",
        connection_file=f"{folder}/kernel.json",
        capture_fd_output=False,
    )
    # The kernel would print instructions for connecting to it.
    app.log_connection_info = lambda: None
    path = sys.path.copy()
    app.initialize([f"--ipython-dir={folder}", "--HistoryManager.enabled=False"])
    # The kernel replaces the notebook's folder with its own, whose name differs in a replay.
    sys.path[:] = path
    manager = _RunningKernel()
    manager.load_connection_file(app.connection_file)
    client = _Client(notebook, km=manager, record_timing=False, raise_on_iopub_timeout=True)
    loop = IOLoop.current()
    with ThreadPoolExecutor(1) as thread:
        execution = thread.submit(client.execute)
        execution.add_done_callback(lambda _: loop.add_callback(loop.stop))
        app.start()
        # A cell that calls `exit()` ends the kernel, for which nbclient would wait for ever.
        manager.has_kernel = False
    client.kc.stop_channels()
    app.reset_io()
    sys.excepthook = sys.__excepthook__
    execution.result()


if __name__ == "__main__":
    run(Path(import_path.notebook))
