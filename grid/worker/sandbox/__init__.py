"""The sandbox around a job's processes, made with bubblewrap.

Start with `sandbox.py`, which builds the command line. `visible.py` says what of the machine a job
sees, `mounts.py` turns that into mounts, `seccomp.py` filters system calls, and `probe.py` finds
out whether all that works here. `usage.py`, `handles.py` and `kernel.py` measure and limit what
runs inside. This package needs Linux, so it may make calls that `grid.platform` has no fallback
for.
"""
