"""The SSH server behind `ssh NAME.grid`, which OpenSSH starts as its ProxyCommand.

    ssh ── this server ── its peer ══ stream ══ the job's host ── shell server ── bash

SSH ends here, on the user's own machine. Each of its channels becomes an ordinary connection of
`grid shell` or `grid forward`, which the host checks as any other. The host thus needs no SSH
software, and never talks to the user's `ssh` or its agent. The server has no port, and only the
`ssh` that has started it can reach it, so neither side has anything to prove with a key.

asyncssh speaks the protocol, and that makes this the only package that uses asyncio.

- `server.py` serves one SSH connection, with its sessions and forwarded ports.
- `files.py` serves `sftp`, and `scp.py` the old protocol of `scp`.
- `link.py` connects to the job.
"""
