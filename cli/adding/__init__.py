"""Implements `grid add`, which installs this release on other machines over SSH and joins them.

Each host gets one SSH session, so that it asks for a password only once. Three programs take turns
at the far end of that session:

1. A line of `sh` finds a Python (`session.py`).
2. `bootstrap.py`, which needs only the standard library, unpacks the release (`release.py`) into a
   new folder, unless the host has it already. An installation is never changed afterwards.
3. `agent.py` runs from that installation. It joins the grid, or restarts the host's peer.

On this machine, `rollout.py` answers their requests, and decides when a peer may restart. Start
reading there. `command.py` declares the options and prints the results.

The host speaks first, and each request gets one answer. Nothing is therefore ever waiting on stdin
when one program passes it on to the next, or for a shell's startup file to read.

Code travels only through the user's SSH session. Peers have no message that carries it.
"""
