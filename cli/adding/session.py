"""Runs the user's `ssh` for one host, and exchanges messages with the programs at its far end.

A session has three steps:

1. `ssh` runs `remote_command`, which finds a Python and reports "python", or else "no-python".
2. We send the source of `bootstrap.py` as a string literal on one line. That Python executes it.
3. `bootstrap.py`, and then `agent.py`, send lines of the form "MARK STEP JSON", until the step is
   "done" or "failed". `MARK` tells them from anything that the host's startup files print.

No option here concerns authentication or host keys, so the user's configuration decides those, and
`ssh` asks its questions on the terminal. The options only bound the waits, and turn off what a
configuration may have for interactive logins.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sysconfig
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cli.adding import bootstrap
from cli.adding.bootstrap import MARK
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import command
from grid.ipc.units import STOP_S_MAX

CONNECT_S, CONNECT_ASKED_S = 20, 60
"""The time to connect to a host, without and with a user who can answer questions. The longer one
leaves time to type the password of a jump host. The whole login may take three times as long.
"""
SILENT_S: Final = 600.0 + STOP_S_MAX
"""The limit on one step of a host, such as stopping its programs and handing over its part of
grid://. `ssh` itself notices within a minute if the host has died.
"""
END_S: Final = 30.0
"""The time that a host has to tidy up after its last message."""
SSH_FAILED: Final = 255
"""The exit status of `ssh` itself, as opposed to that of the remote command."""
LINE_BYTES_MAX: Final = 64 << 10
OPTIONS: Final = (
    "ServerAliveInterval=15",
    "ServerAliveCountMax=4",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
)
VERSIONS: Final = "3.15", "3.14", "3.13", "3.12", "3.11"
PYTHONS: Final = " ".join(
    (
        *(f"python{version}" for version in VERSIONS),
        "python3 ~/.local/bin/python3* ~/.local/share/uv/python/*/bin/python3",
        "~/.pyenv/versions/*/bin/python3 ~/*conda*/bin/python3 ~/*forge*/bin/python3",
    )
)
"""The places at which a host's Python is sought, as patterns of `sh`."""
REMEMBERED: Final = '~/.local/share/peergrid/machines/"$(uname -n)"/bin/python'
"""The Python of the release that an earlier `grid add` has installed for the host."""

_Answer = Callable[[str, Any], bytes]


def remote_command(python: str | None) -> str:
    """Return the command that finds a Python on the host, and runs the next line of stdin in it.

    Unless `python` names one, a host keeps the Python that it has used before, if that still works.
    Otherwise this machine's version is preferred, because its jobs need that.

    The host's login shell parses the command first. It has no backslash, exclamation mark or
    newline, and so means the same to sh, tcsh, fish and zsh.
    """
    # A cache tag such as "cpython-312" ends with the version.
    check = "import sys; sys.exit(sys.implementation.cache_tag[-3:] not in sys.argv[1:])"
    local_version = sysconfig.get_python_version().replace(".", "")
    supported = " ".join(VERSIONS).replace(".", "")
    # `attempt PYTHON VERSIONS` replaces the shell with that Python if it has one of the versions,
    # so the first success ends the search. The attempts are, in order:
    # 1. the named or remembered Python, in any supported version;
    # 2. each candidate, in this machine's version;
    # 3. each candidate, in any supported version.
    return (
        f"""sh -c 'attempt() {{ "$1" -I -c "{check}" $2 </dev/null >/dev/null 2>&1 """
        f'&& echo {MARK} python && exec "$1" -I -c "exec(eval(input()))"; }}; '
        f'attempt {python or REMEMBERED} "{supported}"; '
        f'for v in {local_version} "{supported}"; do for p in {python or PYTHONS}; do '
        f"""attempt "$p" "$v"; done; done; echo {MARK} no-python'"""
    )


def converse(host: str, python: str | None, answer: _Answer) -> Any:
    """Run `bootstrap.py` on the host, and return the facts of its message "done".

    `answer` gets the step and the facts of each other message, and returns the bytes to send back.
    Raises ControlError.
    """
    ssh_hint = f"check that this works: {command('ssh', host, 'true')}"
    may_ask = any(map(os.isatty, (0, 1, 2))) or "SSH_ASKPASS" in os.environ
    connect_s = CONNECT_ASKED_S if may_ask else CONNECT_S
    options = [*OPTIONS, f"ConnectTimeout={connect_s}"]
    if not may_ask:
        options.append("BatchMode=yes")
    words = ["ssh", "-T", *(f"-o{each}" for each in options), "--", host, remote_command(python)]
    # Unlike pipes, sockets have timeouts. Each direction needs its own, because `ssh` makes its
    # stdout non-blocking, which would break a wrapper script that reads the same socket. Stderr is
    # a file, because the master process of a shared connection would keep a pipe open.
    (outgoing, stdin), (incoming, stdout) = socket.socketpair(), socket.socketpair()
    with outgoing, incoming, tempfile.TemporaryFile() as errors:
        with stdin, stdout:
            process = subprocess.Popen(
                words, stdin=stdin.fileno(), stdout=stdout.fileno(), stderr=errors
            )
        try:
            incoming.settimeout(3 * connect_s)
            outgoing.settimeout(SILENT_S)
            with suppress(ConnectionError):
                return _exchange(incoming, outgoing, answer)
        except TimeoutError:
            process.kill()
            message = f"it has not answered for {incoming.gettimeout():.0f} s"
            raise ControlError("silent", message, ssh_hint) from None
        finally:
            outgoing.close()
            incoming.close()
            with suppress(subprocess.TimeoutExpired):
                process.wait(END_S)
            process.kill()
            process.wait()
        # We get here only if the session ended before its last message. Stderr may say why.
        errors.seek(0)
        last_error = errors.read().decode(errors="replace").strip().rpartition("\n")[2]
    last_error = last_error or f"the session ended with status {process.returncode}"
    if process.returncode == SSH_FAILED:
        raise ControlError("ssh", last_error, ssh_hint)
    hint = "check that it runs sh for you, or name another Python with --python"
    raise ControlError("host-failed", last_error, hint)


def _exchange(incoming: socket.socket, outgoing: socket.socket, answer: _Answer) -> Any:
    """Answer messages until the last one. Raises ConnectionError if the session ends before."""
    with incoming.makefile("rb") as lines:
        while line := lines.readline(LINE_BYTES_MAX):
            # A message is "MARK STEP JSON". Any other line gives an empty step, and is ignored.
            step, _, text = line.partition(f"{MARK} ".encode())[2].decode().strip().partition(" ")
            facts = json.loads(text or "{}")
            if step == "done":
                return facts
            if step == "failed":
                raise ControlError(**facts)
            if step == "no-python":
                raise ControlError(
                    "no-python",
                    f"it has no Python {VERSIONS[-1]} to {VERSIONS[0]}",
                    "install one there (without root: uv python install), or name it with --python",
                )
            if step == "python":
                incoming.settimeout(SILENT_S)
                outgoing.sendall(f"{Path(bootstrap.__file__).read_text('utf-8')!a}\n".encode())
            elif step:
                # The timeout of `sendall` would cover a whole tarball, however slow the link is.
                unsent = memoryview(answer(step, facts))
                while unsent:
                    unsent = unsent[outgoing.send(unsent) :]
    raise ConnectionError
