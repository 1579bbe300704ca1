"""The sandbox around a job's processes, made with bubblewrap.

Start with `sandbox.py`, which builds the command line. `visible.py` says what of the machine a job
sees, `mounts.py` turns that into mounts, `seccomp.py` filters system calls, and `probe.py` finds out
whether all that works here.
"""
