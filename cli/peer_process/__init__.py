"""Starts the peer, which is the grid's daemon on this machine, and prepares its home (data folder).

- `setting_flags.py` declares the options that `grid join` and `grid set` share.
- `join_options.py` checks their values.
- `short_code.py` exchanges a typed code for an invite.
- `foreground.py` runs the peer in this process.
- `waiting.py` joins a grid while waiting for `grid admit`.
- `spawn.py` starts a peer as a background process, as `--detach` does.
- `service.py` installs a peer as a systemd service.
- `shutdown.py` finds the time that systemd gives the peer at a shutdown.
- `restart.py` restarts a running peer with new settings or new code.
- `local.py` runs a temporary grid of several peers on this machine.
- `migrating.py` upgrades a home to the current format.
"""
