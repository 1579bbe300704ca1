"""Wraps the facilities of the operating system that the grid needs beyond POSIX.

Each function here uses a Linux facility if this machine and this Python offer it, and a POSIX
fallback otherwise. The code tests for the facility instead of the system's name, because builds of
Python for Linux differ too. For example, conda-forge's build has no `os.memfd_create`. Outside this
package, only the sandbox (`grid/worker/sandbox`) makes Linux-specific calls, and it is unavailable
without them. The callers are users' processes, the command line and the peer.

- `features.py` detects the facilities, and has the switch that forces every fallback. Start here.
- `activity.py` finds out whether a person is using the machine, and whether it is on battery.
- `capacity.py` finds the cores and memory that this process may use.
- `descriptors.py` raises the limit on open files, and fits the number of workers to it.
- `executables.py` tells which machines can execute a compiled program.
- `disk_use.py` measures the room that a folder takes.
- `files.py` has operations on files and descriptors.
- `firewall.py` finds the command that would open a port in this machine's firewall.
- `host.py` identifies the machine.
- `loader.py` handles environment variables that are read at process start.
- `memory.py` creates and shares in-memory files.
- `mount_table.py` lists the mounts, and `nfs.py` revalidates the caches of an NFS client.
- `notifications.py` watches folders for changes.
- `gpu_trial.py` is the program that `grid doctor --gpu` runs on each GPU.
- `nvidia.py` asks NVIDIA's driver about the GPUs.
- `open_filter.py` pauses the calls that append to files or open stubs.
  `open_monitor.py` answers them with the help of `paused_call.py`, and `open_log.py` is the format
  in which it reports them.
- `overlays.py` makes a worker's overlay mount act like a plain folder.
- `placeholders.py` creates and recognizes the stand-ins for files that were not sent.
- `pipes.py` reads a child's stdout and stderr in the order in which they were written.
- `stubs.py` records the files whose content has not been fetched yet.
- `priority.py` lowers a process's CPU and disk priority.
- `processes.py` inspects this process and controls its children.
- `progress.py` waits for a start that is slow, but not stuck.
- `proxies.py` reads the variables that name this machine's proxies and certificates.
- `resources.py` measures memory use, and lists the ports in use.
- `shutdown.py` lets a peer and its jobs outlast the signals of a machine's shutdown.
- `signals.py` keeps signals from interrupting a process's own paused calls.
- `sockets.py` has helpers for Unix sockets.
- `termination.py` sends a program SIGTERM, but spares the processes that it needs to save.

Users' processes import this package, so it depends only on the standard library. The exceptions are
`nvidia.py`, `priority.py` and `resources.py`, which only the grid's own processes use.
"""

import os
import sys

# Windows lacks `fcntl` and `resource`. This check runs before any of our modules imports them, so
# that the user gets advice instead of an ImportError.
if sys.platform == "win32":
    raise SystemExit(
        "grid does not run on Windows itself: install WSL2 with `wsl --install` and use grid there"
    )

ENVIRONMENT_AT_IMPORT = dict(os.environb)
"""The environment at the time when grid was imported. `processes.initial_environment` returns this
copy if /proc is unavailable. The copy is made in this file because the package's other modules are
imported on demand. By then, the script may already have changed the environment.
"""
