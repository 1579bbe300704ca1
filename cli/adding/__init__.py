"""Implements `grid add`, which installs this release on other machines over SSH and joins them.

Each host gets one SSH session, so that it asks for a password only once. Only an upgrade from an
incompatible release takes two. Three programs take turns at the far end of a session:

1. A line of `sh` finds a Python (`session.py`).
2. `bootstrap.py`, which needs only the standard library, unpacks the release (`release.py`) into a
   new folder, unless the host has it already. An installation is never changed afterwards.
3. `agent.py` runs from that installation. It joins the grid, or restarts the host's peer.

On this machine, `rollout.py` answers their requests, and decides when a peer may restart. Start
reading there. `command.py` declares the options and prints the results.

This machine writes to the session only to answer a request of the host. The host's stdin is
therefore empty at all other times, so neither a shell's startup file nor the input buffer of one of
these programs can swallow data that is meant for the next program.

Code travels only through the user's SSH session. Peers have no message that carries it.
"""
