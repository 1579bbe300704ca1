"""Manages the systemd user unit that starts the peer when the machine boots.

`grid join --service` installs the unit, and `grid leave` removes it. A machine joins a grid with a
secret invite. The invite must not appear in the unit file or in systemd's journal. The command
therefore joins the grid before it starts the unit, so that the unit needs no invite.

A service doesn't start from the user's shell, so the shell's settings are saved for it. Those of
proxies and package indexes may contain passwords. They go into a private file in the peer's data
folder, because a unit file is readable by everybody, and jobs never see that folder.
"""

from __future__ import annotations

import getpass
import hashlib
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from cli.display.console import console
from grid.ipc.answers.machines import Trust
from grid.ipc.answers.status import Ready, Status
from grid.ipc.control_client import Client, ConnectionLost, ControlError, NoPeer
from grid.ipc.phrases import command
from grid.peer.home import NEVER, Home, JoinOptions
from grid.platform import loader, progress, proxies
from grid.platform.host import machine_id
from grid.storage.blobs.disk import RealDisk, replace_file
from grid.worker.gpu_devices import owner_variables

POLL_S = 0.1
UNIT = """\
[Unit]
Description=peergrid: runs jobs of the grid this machine belongs to
ConditionHost={host}

[Service]
ExecStart={command}
{environment}EnvironmentFile=-{settings}
Delegate=cpu memory pids
CPUWeight=20
IOWeight=20
{stopping}Restart=on-failure
RestartSec=10
RestartPreventExitStatus=3

[Install]
WantedBy=default.target
"""
"""The service has a cgroup of its own, and nice values have no effect across cgroups. The weights
therefore make it yield to the user's programs, which have 100. Within the service, the peer comes
before its jobs (see `grid.worker.sandbox.kernel`).

The exit status 3 is `cli.errors.NO_PEER`. A peer exits with it if, for example, its machine is no
longer a member, which a restart would not cure.
"""
STOP_TIME = "15min"
"""The time for a peer to stop, which covers the longest `--grace` and a snapshot's last copy."""
STOPPING = {
    "KillMode": "# Only the peer gets SIGTERM, so that it can stop its programs in order.\n"
    "KillMode=mixed\n",
    "Timeout(Stop)?Sec": f"TimeoutStopSec={STOP_TIME}\n",
}
"""The unit's lines for an orderly stop, each by a pattern of the keys that would replace it."""
SHELL_LINES = re.compile(
    r'(?m)^(?:Environment="(?:PATH|LD_LIBRARY_PATH|CUDA_VISIBLE_DEVICES|CUDA_DEVICE_ORDER)='
    r"|EnvironmentFile=-.*/service\.env$).*\n"
)
"""Matches the unit's lines that pass on the variables of the shell that has installed it."""
SETTINGS_FILE = "service.env"
INDEX_VARIABLES = re.compile(
    r"UV_(?!PUBLISH_|RUN_|INTERNAL_)\w+|PIP_\w+|NETRC|SSL_CLIENT_CERT"
    r"|XDG_(CONFIG_HOME|CONFIG_DIRS|DATA_HOME|CACHE_HOME)"
    r"|CONDA_(CHANNEL_ALIAS|SSL_VERIFY|EXE|ROOT|OVERRIDE_\w+)|CONDARC|MAMBARC|MAMBA_ROOT_PREFIX"
    r"|RATTLER_AUTH_FILE",
    re.ASCII,
)
"""Matches the variables that configure uv, pip and conda, or locate their settings, logins and
caches. A peer has no use for the token with which its owner publishes, or the state of `uv run`.
"""


def unit_path(home: Home) -> Path:
    """Return the path of the unit file for the peer whose data folder is `home`.

    Machines that share a home directory over NFS also share the folder of units, and each needs a
    unit of its own. There are three names:

    - `peergrid.service` is for the default data folder, which is named after the machine's id.
    - `peergrid-HASH.service`, with a hash of the path, is for any other data folder.
    - If another peer has taken that usual name, the hash covers the path and the machine's id. Once
      such a unit exists, it stays in use even if the usual name becomes free.
    """
    import platformdirs

    folder = platformdirs.user_config_path() / "systemd" / "user"
    home_suffix = "" if home.path.name == machine_id() else f"-{_digest(bytes(home.path))}"
    usual_unit = folder / f"peergrid{home_suffix}.service"
    per_machine_unit = (
        folder / f"peergrid-{_digest(bytes(home.path) + machine_id().encode())}.service"
    )
    # The usual unit is another peer's if it names another data folder or another host. A unit of an
    # earlier release names no host, so its data folder alone decides.
    text = usual_unit.read_text("utf-8", "replace") if usual_unit.exists() else ""
    hosts = re.findall(r"(?m)^ConditionHost=(.*)", text)
    is_taken = text and (_quoted(str(home.path)) not in text or hosts not in ([], [machine_id()]))
    return per_machine_unit if is_taken or per_machine_unit.exists() else usual_unit


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=4).hexdigest()


def unit_text(home: Home) -> str:
    """Return the unit file's text. The command in it omits the user's options for `grid join`,
    because the peer reads the saved options from `home`.
    """
    # This Python might fail to start without its library path, the peer must keep to the GPUs that
    # its owner has selected, and jobs find programs on the peer's PATH.
    variables = loader.variables(loader.library_path()) | owner_variables()
    variables["PATH"] = os.pathsep.join(filter(os.path.isabs, os.get_exec_path())) or os.defpath
    # `_quoted` doubles each "$", but systemd does not expand "$" in Environment=.
    assignments = [
        _quoted(f"{name}={value}").replace("$$", "$") for name, value in variables.items()
    ]
    environment = "".join(f"Environment={assignment}\n" for assignment in assignments)
    # systemd reads the value of EnvironmentFile= as a glob pattern, and removes no quotes from it.
    settings_glob = re.sub(r"[][*?\\]", r"\\\g<0>", str(home.path / SETTINGS_FILE)).replace(
        "%", "%%"
    )
    return UNIT.format(
        host=machine_id(),
        command=_command(home),
        environment=environment,
        settings=settings_glob,
        stopping="".join(STOPPING.values()),
    )


def _command(home: Home) -> str:
    words = [sys.executable, "-P", "-m", "cli", "join", "--as-service", "--home", str(home.path)]
    return " ".join(map(_quoted, words))


def adopt(home: Home) -> None:
    """Make the unit run this installation of peergrid from its next start, on this machine only.

    The units of earlier releases lack `ConditionHost`, so every machine that shares the home
    directory would start them. They may also lack the lines of `STOPPING`. The user's edits stay,
    also of those lines. Raises ControlError if systemd can't be reached.
    """
    unit = unit_path(home)
    line = f"ExecStart={_command(home)}"
    text = re.sub(r"(?m)^ExecStart=.*", lambda _: line, unit.read_text("utf-8"))
    if "\nConditionHost=" not in text:
        text = text.replace("[Unit]\n", f"[Unit]\nConditionHost={machine_id()}\n")
    for keys, lines in STOPPING.items():
        if not re.search(rf"(?m)^\s*{keys}\s*=", text):
            text = text.replace("[Service]\n", f"[Service]\n{lines}", 1)
    unit.write_text(text, "utf-8")
    _systemctl("daemon-reload")


def write_unit(home: Home) -> None:
    """Write the unit, with this shell's variables. An existing one keeps the user's edits."""
    unit, text = unit_path(home), unit_text(home)
    if unit.exists() and "[Service]\n" in (old := unit.read_text("utf-8")):
        variables = "".join(SHELL_LINES.findall(text))
        text = SHELL_LINES.sub("", old).replace("[Service]\n", f"[Service]\n{variables}", 1)
    unit.write_text(text, "utf-8")
    adopt(home)


def start_again(home: Home) -> Ready:
    """Start the unit of a stopped peer, and wait until it is ready. Raises ControlError."""
    # To systemd, the old process may still be running, and "start" would then do nothing.
    _systemctl("restart", unit_path(home).name)
    return started(home)


def save_settings(home: Home) -> None:
    """Save this shell's proxy, certificate and index settings for the service, and name them."""
    variables = {
        name: value for name, value in os.environ.items() if INDEX_VARIABLES.fullmatch(name)
    }
    variables |= proxies.proxies(os.environ) | proxies.certificates(os.environ)
    lines: dict[str, bytes] = {}
    for name, value in sorted(variables.items()):
        # Double quotes work here as in a shell, and may span lines.
        escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
        try:
            lines[name] = f'{name}="{escaped}"\n'.encode()
        # systemd would reject the whole file.
        except UnicodeEncodeError:
            console.warn(
                f"the service won't have {name}, which is not UTF-8. If it is needed, correct it, "
                "and type: grid leave; grid join --service"
            )
    replace_file(RealDisk(), home.path / SETTINGS_FILE, b"".join(lines.values()), 0o600)
    console.note(f"The service keeps this shell's {', '.join(['PATH', *lines])}.")


def _quoted(word: str) -> str:
    """Quote and escape a word for a systemd unit file."""
    for special, written in (("\\", "\\\\"), ('"', '\\"'), ("%", "%%"), ("$", "$$")):
        word = word.replace(special, written)
    # Python represents a byte that is not UTF-8 by a surrogate, whose low bits are that byte.
    word = re.sub("[\0-\x1f\udc80-\udcff]", lambda found: f"\\x{ord(found[0]) & 0xFF:02x}", word)
    return f'"{word}"'


def check_available() -> None:
    """Raise ControlError if the machine has no systemd user services. Nothing is changed."""
    _systemctl("show-environment")


def install(home: Home, options: JoinOptions) -> Ready:
    """Join the grid, install the unit, start it, and wait until the peer is ready.

    Return the peer's "ready" event. Raises ControlError if systemd is unavailable or the peer does
    not start.
    """
    import trio

    from cli.peer_process.waiting import join_or_wait
    from dht.network import RealNetwork
    from grid.peer.members.membership import ALONE_NOTE, COMPANY_S, enrol, identity_of

    check_available()
    # 1. Become a member in this process, and save the options. The unit then needs neither the
    # invite nor any option. With `--wait`, a member dials this machine to admit it, and `enrol`
    # merely finds the saved membership.
    if options.wait:
        options = join_or_wait(home, options)
    with home.lock():
        # `settle` completes the options from the saved ones and the defaults. The first call only
        # finds the machine's name. The second saves the options, once joining has worked.
        trio.run(
            enrol,
            home,
            options.invite,
            identity_of(home),
            RealNetwork(),
            home.settle(options, save=False).name or "",
            options.via,
        )
        home.settle(options)
    unit = unit_path(home)
    # 2. Install and start the unit. systemd starts a user's units at boot only if that user has
    # "lingering" enabled, which may need root.
    unit.parent.mkdir(parents=True, exist_ok=True)
    save_settings(home)
    write_unit(home)
    _systemctl("enable", "--now", unit.name)
    if not _run("loginctl", "enable-linger"):
        console.say(
            "The service runs only while you are logged in. To run it from boot on: "
            f"sudo loginctl enable-linger {command(getpass.getuser())}"
        )
    # 3. Do through the running peer what the saved options don't cover: ask for the invite to
    # print, and apply `--trust`.
    ready = started(home, options.invites)
    with Client.open(home.path) as client:
        # The answer has a warning if this machine has no sandbox, and otherwise "".
        ready.warning = client.ask(Trust, "trust", peers=options.trust).warning
    if options.wait and not _sees_other_member(home, COMPANY_S):
        ready.note = f"{ready.note}\n{ALONE_NOTE}".strip()
    return ready


def remove(home: Home) -> bool:
    """Remove the unit and its settings, and return whether there was one. The peer runs on."""
    (home.path / SETTINGS_FILE).unlink(missing_ok=True)
    unit = unit_path(home)
    if not unit.exists():
        return False
    # A failure is harmless, because deleting the unit file also keeps the peer from starting.
    with suppress(ControlError):
        _systemctl("disable", unit.name)
    unit.unlink()
    return True


def started(home: Home, invites: str = NEVER) -> Ready:
    """Wait for a peer that systemd is starting or that is restarting, and return its "ready" event.

    `invites` says in which cases the event should contain an invite (see `JoinOptions.invites`).
    Raises ControlError if it doesn't start, or if it has fallen back to its earlier settings.
    """
    unit = unit_path(home)
    # There is no fixed timeout: `waits` yields short waits until the process counts as stuck.
    for wait_s in progress.waits(_process_of(home), console.note, "the peer"):
        deadline = time.monotonic() + wait_s
        # The file `home.out` marks a machine that is no longer a member, so its peer won't start.
        while time.monotonic() < deadline and not home.out.exists():
            with suppress(NoPeer, ConnectionLost), Client.open(home.path) as client:
                return client.ask(Ready, "started", invites=invites)
            time.sleep(POLL_S)
        if home.out.exists():
            break
    log = f"journalctl --user -u {unit.name}" if unit.exists() else f"its terminal, or {home.log}"
    raise ControlError("peer-failed", "the peer did not start", f"see: {log}")


def _process_of(home: Home) -> int:
    """Return the id of the process that systemd has started, or that holds the home, or else 0."""
    words = "systemctl", "--user", "show", "--property=MainPID", "--value", unit_path(home).name
    with suppress(OSError, ValueError):
        if unit_path(home).exists():
            return int(subprocess.run(words, capture_output=True).stdout)
        return int((home.path / "lock").read_text("ascii"))
    return 0


def _sees_other_member(home: Home, within_s: float) -> bool:
    """Wait until the running peer sees another member. Return False if it doesn't in time."""
    deadline = time.monotonic() + within_s
    with Client.open(home.path) as client:
        while len(client.ask(Status, "status").peers) < 2:
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_S)
    return True


def _systemctl(*words: str) -> None:
    if not _run("systemctl", "--user", *words):
        message = (
            f"systemctl --user {' '.join(words)} failed: this machine may have no systemd, "
            "or you may have no systemd user session"
        )
        raise ControlError(
            "no-systemd", message, "without systemd, start the peer after each boot: grid join -d"
        )


def _run(*words: str) -> bool:
    try:
        return subprocess.run(words, capture_output=True).returncode == 0
    except OSError:
        return False
