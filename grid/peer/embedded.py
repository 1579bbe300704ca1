"""The helper process that runs a script's tasks when the script is started as `python job.py`.

This "embedded grid" has the same scheduler and workers as a real grid, but it uses only this
machine and needs no peer or network. The script's own process is called the driver. The driver
starts this module as `python -P -m grid.peer.embedded --fd N`, where N is a socket to the driver.
The driver then writes a JSON description of itself (the `origin`) to this process's stdin.
`grid.api.session.launch` describes that protocol.

- It must import neither the DHT's network code nor the transport.
- The script waits for its start, most of which is imports. This module therefore starts the
  workers' fork server as early as it can, and only then imports the rest (`embedded_job.py`).
- All its files are in one temporary folder, which is removed at the end.
- The process exits when the socket to the driver closes.
- The script's header (its `# /// script` comment) can set options for running tasks. Those options
  also apply here. Tags are ignored, because there is only one machine to choose.
- Tasks that ask for GPUs share those of this machine. A task that asks for more than the machine
  has gets all of them, even if that is none.
- In a shell job, it has the shell's cores, and other machines help (see `grid.peer.shell_calls`).
"""

from __future__ import annotations

import contextlib
import gc
import json
import socket
import sys
from dataclasses import replace

from grid.ipc.errors import PackError

EXIT_HEADER = 2
"""The exit status if the script's header is invalid. The reason is printed to stderr."""


def serve(connection: socket.socket) -> None:
    """Read the driver's description from stdin, and serve the driver until it disconnects.

    Raises PackError if the script's header is invalid.
    """
    # Imports leave so little garbage that collecting it would only delay the script.
    gc.disable()
    import trio

    from grid.ipc import script_header, wire
    from grid.ipc.channel import Channel, ChannelClosed
    from grid.platform import descriptors
    from grid.worker.processes.environment import Environment
    from grid.worker.processes.fork_server import ForkServer, WorkerStartError

    origin = json.load(sys.stdin)
    options = script_header.options_of(origin["script"])
    environment = Environment.caller(
        origin["python"], origin["path"], origin["prefix"], origin["flags"], origin["started_with"]
    )
    # This process raises its limit on open files, but the workers get the script's original one.
    environment = replace(environment, open_files_max=descriptors.raise_limit())
    try:
        server = ForkServer.start(environment)
    except WorkerStartError as error:
        with contextlib.suppress(ChannelClosed):
            Channel(connection, wire.to_child_decoder).send(wire.Broken(str(error)))
        return
    from grid.peer import embedded_job

    # The script waits for this process to exit, and collecting its modules would take 0.1 s.
    gc.freeze()
    gc.enable()
    trio.run(embedded_job.run, connection, origin, options, server)


def main() -> None:
    """Serve the socket whose descriptor follows `--fd`."""
    try:
        serve(socket.socket(fileno=int(sys.argv[-1])))
    except KeyboardInterrupt:
        pass
    except PackError as error:
        print(f"grid: {error.message}" + (f": {error.hint}" if error.hint else ""), file=sys.stderr)
        sys.exit(EXIT_HEADER)


if __name__ == "__main__":
    main()
