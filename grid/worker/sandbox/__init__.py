"""The sandbox that isolates a job's processes from the machine that runs them.

**The problem.** A machine in a grid runs Python code that other members submit. That code must be
able to use the installed software. It must not read the files of the machine's owner or the
peer's keys, change the system, or exhaust the machine. The peer usually has no special
privileges, so jobs run under its own user id, and file permissions protect nothing.

**The approach.** Each job runs under bubblewrap, a tool that creates Linux namespaces without
privileges. There are three layers:

1. Namespaces decide what the job can see. Its file system starts empty, and only listed paths are
   mounted into it, mostly read-only and at their usual locations. /tmp and the home folder are
   replaced by empty folders of the job's own. The job sees only its own processes. It has network
   access only if it asks for access and the machine allows it.
2. A seccomp filter refuses the system calls that would bypass the namespaces or hide the job's use
   of resources.
3. The peer measures the job's memory, disk and processes from outside, and kills the job if it
   exceeds a limit (see `grid/worker/processes/watch.py`). Where possible, the kernel also enforces
   those limits between measurements.

**The invariant.** A job can write only to its own folders and to folders that the owner has shared
as writable. The peer treats everything in those folders as untrusted. It never relies on a job's
cooperation in order to measure or stop the job.

**An example.** A task imports numpy, writes /tmp/out.csv and then opens ~/.ssh/id_rsa. The import
works, because the job's packages are mounted read-only. The CSV file lands in the job's folder on
the peer's disk, not in the machine's /tmp. The last step raises FileNotFoundError, because the
job's home folder has no such file.

The files:

- `sandbox.py` builds the command line. Start reading there.
- `visible.py` lists the paths that a job may see, and `mounts.py` turns them into mounts.
- `shares.py` looks after the shared folders, and `mount_guard.py` after mounts that come later.
- `network.py` gives a job with network access this machine's proxies and certificates.
- `launcher.py` does the setup that bubblewrap can't do, and then executes bubblewrap.
- `overlay.py` runs `mount_overlay.py`, which lets a worker share the job's files with the others.
- `seccomp.py` builds the system call filter.
- `probe.py` tests whether a sandbox works on this machine.
- `usage.py` and `handles.py` measure a job's resources, and `kernel.py` sets the kernel's limits.

The sandbox exists only on Linux, so this package may use calls for which `grid.platform` has no
portable fallback.
"""
