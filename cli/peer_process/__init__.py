"""Starts the peer, which is the grid's daemon on this machine, and prepares its home (data folder).

- `join_options.py` checks the options of `grid join`.
- `short_code.py` exchanges a typed code for an invite.
- `foreground.py` runs the peer in this process.
- `waiting.py` joins a grid while waiting for `grid admit`.
- `spawn.py` starts a peer as a background process, as `--detach` does.
- `service.py` installs a peer as a systemd service.
- `local.py` runs a temporary grid of several peers on this machine.
- `migrating.py` upgrades a home to the current format.
"""
