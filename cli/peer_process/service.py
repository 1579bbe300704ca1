"""The systemd user unit that starts this machine's peer at boot: `grid join --service` installs it,
`grid leave` removes it.

The membership is settled before the unit starts, so no invite is in it, nor in the journal.
"""

from __future__ import annotations

import contextlib
import getpass
import hashlib
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from cli.display.console import console
from grid.ipc.control_client import Client, ControlError, NoPeer
from grid.peer.home import Home, JoinOptions
from grid.platform import loader
from grid.platform.host import machine_id

START_S_MAX = 60.0
"""For the peer to serve; on a laden machine that takes many seconds."""
POLL_S = 0.1
UNIT = """\
[Unit]
Description=peergrid: runs jobs of the grid this machine belongs to

[Service]
ExecStart={command}
{environment}Delegate=cpu memory pids
Restart=on-failure
RestartSec=10
RestartPreventExitStatus=3

[Install]
WantedBy=default.target
"""


def unit_path(home: Home) -> Path:
    """Return where the unit of this home is, or would be."""
    import platformdirs

    other = (
        ""
        if home.path.name == machine_id()
        else f"-{hashlib.blake2b(bytes(home.path), digest_size=4).hexdigest()}"
    )
    return platformdirs.user_config_path() / "systemd" / "user" / f"peergrid{other}.service"


def unit_text(home: Home) -> str:
    """Return the unit. What it starts takes its settings from the home."""
    words = [sys.executable, "-P", "-m", "cli", "join", "--as-service", "--home", str(home.path)]
    # This Python may not start without its library path. systemd expands no "$" in this setting.
    settings = [
        _quoted(f"{name}={value}").replace("$$", "$")
        for name, value in loader.variables(loader.library_path()).items()
    ]
    environment = "".join(f"Environment={setting}\n" for setting in settings)
    return UNIT.format(command=" ".join(map(_quoted, words)), environment=environment)


def _quoted(word: str) -> str:
    """Return a word as systemd reads it back."""
    for special, written in (("\\", "\\\\"), ('"', '\\"'), ("%", "%%"), ("$", "$$")):
        word = word.replace(special, written)
    return f'"{word}"'


def install(home: Home, options: JoinOptions) -> dict[str, Any]:
    """Join, and have the peer started now and at each boot. Return what it says when it is
    ready.
    """
    import trio

    from dht.network import RealNetwork
    from grid.peer.members.membership import enrol, identity_of

    # it fails where there are no user services, before anything is changed
    _systemctl("show-environment")
    with home.lock():
        trio.run(
            enrol,
            home,
            options.invite,
            identity_of(home),
            RealNetwork(),
            home.settle(options, save=False).name or "",
        )
        home.settle(options)
    unit = unit_path(home)
    unit.parent.mkdir(parents=True, exist_ok=True)
    unit.write_text(unit_text(home))
    _systemctl("daemon-reload")
    _systemctl("enable", "--now", unit.name)
    if not _run("loginctl", "enable-linger"):
        console.say(
            f"It starts when you log in. To start it at boot: sudo loginctl enable-linger {getpass.getuser()}"
        )
    return _ready(home, unit, options.trust)


def remove(home: Home) -> bool:
    """Have the peer started no more; one that runs goes on. Return whether there was a unit."""
    unit = unit_path(home)
    if not unit.exists():
        return False
    with contextlib.suppress(ControlError):  # without the file nothing starts it either
        _systemctl("disable", unit.name)
    unit.unlink()
    return True


def _ready(home: Home, unit: Path, trust: tuple[str, ...]) -> dict[str, Any]:
    deadline = time.monotonic() + START_S_MAX
    while time.monotonic() < deadline:
        with contextlib.suppress(NoPeer), Client.open(home.path) as client:
            warning = client.call("trust", peers=trust)["warning"]
            own = client.call("status")["peers"][0]
            invite = ""
            with contextlib.suppress(ControlError):  # not every member may invite
                invite = client.call("invite")["invite"]
            ready = {"schema": 1, "event": "ready", "peer": own["id"], "address": own["address"]}
            return ready | {"invite": invite, "warning": warning}
        time.sleep(POLL_S)
    raise ControlError(
        "peer-failed", "the service doesn't start", f"see: journalctl --user -u {unit.name}"
    )


def _systemctl(*words: str) -> None:
    if not _run("systemctl", "--user", *words):
        message = f"systemctl --user {' '.join(words)} failed: this machine may have no systemd, or you no session of it"
        raise ControlError(
            "no-systemd", message, "start the peer by other means at boot, with: grid join -d"
        )


def _run(*words: str) -> bool:
    try:
        return subprocess.run(words, capture_output=True, check=False).returncode == 0
    except OSError:
        return False
