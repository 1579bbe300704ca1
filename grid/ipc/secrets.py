"""Lists this machine's secrets, and the tags by which tasks can select this machine.

A secret, such as a database password, is a file in the peer's home, its data folder. The peer never
sends a secret's value to other machines. Instead, it advertises the tag "secret:NAME". A task that
needs the secret requires that tag, and so runs only on a machine that has the secret.

A job without a sandbox can read the secrets like any other file. A sandboxed job sees them only if
the job may use the network and this machine trusts the machine that submitted the job.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from pathlib import Path

from grid.ipc.phrases import command

NAME = re.compile(r"\w[\w-]{0,63}", re.ASCII)
SECRETS_MAX = 64
"""The maximum number of secrets on one machine. The limit exists because the peer sends the names
of all its secrets whenever it asks for tasks.
"""
URL_LOGIN = rb"://([^\s/:@]*:(?!\$)[^\s/@]+|[\w-]{20,})@"
"""Matches a password or a token after a URL's scheme, but not a variable such as `${TOKEN}`."""

_SECRET_WORD = re.compile(
    r"(api|access|secret|private)?key|\w*(secrets?|token|passw(or)?d|passphrase)|pass|pwd|pat|auth"
    r"|credentials?|cookie|dsn|webhook"
)
_DOUBTFUL_WORD = re.compile(r"\w*(pwd?|(?<!ask)pass)|pin|otp|ps[wk]|creds?|pass(code|wort)|cvv")


def is_secret_variable(name: str) -> bool:
    """Return True if a whole word of an environment variable's name marks it as a secret.

    That holds for HF_TOKEN, apiKey and PGPASSWORD, but not for MAX_TOKENS or KEYBOARD.
    """
    return name != "PWD" and any(map(_SECRET_WORD.fullmatch, _words(name)))


def may_be_secret_variable(name: str) -> bool:
    """Return True also for names such as DBPW and OTP, at the price of some such as LOWPASS."""
    is_doubtful = name not in ("PWD", "OLDPWD") and any(map(_DOUBTFUL_WORD.fullmatch, _words(name)))
    return is_doubtful or is_secret_variable(name)


def _words(name: str) -> list[str]:
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]


def has_login(text: bytes) -> bool:
    """Return True if a variable's value has a URL with a password, which may begin with "$"."""
    return bool(re.search(URL_LOGIN, text.replace(b"$", b"_")))


def folder(home: str | os.PathLike[str]) -> Path:
    """Return the folder in which the peer with this home keeps its secrets."""
    return Path(home, "secrets")


def names(home: str | os.PathLike[str]) -> list[str]:
    """Return the sorted names of the secrets in this home."""
    with contextlib.suppress(OSError):
        return sorted(filter(NAME.fullmatch, os.listdir(folder(home))))[:SECRETS_MAX]
    return []


def aws_keys() -> str:
    """Return the S3 keys in this process's environment in the form of a secret, or "" if none."""
    names = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
    return ":".join(os.environ.get(name, "").strip() for name in names).rstrip(":")


def machine() -> str:
    """Return a unique name for this machine, which stays the same if its host name changes."""
    from grid.ipc.control_client import home_folder

    return machine_names(home_folder())[0]


def machine_names(home: str | os.PathLike[str]) -> list[str]:
    """Return the names by which queries and views refer to this machine. New ones use the first.

    A name includes a host name, because clones of a disk image share their machine id. A Mac takes
    its host name from each network, so the first name has the one with which the home was created.
    The last has the current one, which is what views of releases up to 0.14.0 have stored.
    """
    from grid.platform.host import machine_id

    hosts = [os.uname().nodename]
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        hosts.insert(0, str(json.loads(Path(home, "machine.json").read_bytes())["host"]))
    # A name is sent in messages. Some tests simulate a whole grid, and the sizes of their messages
    # should not depend on which machine runs the tests. The name's length is therefore fixed.
    return [
        f"{host[:15]}-{hashlib.sha256(os.fsencode(host + machine_id())).hexdigest()}"[:24]
        for host in hosts
    ]


def tags(home: str | os.PathLike[str], peer: str) -> frozenset[str]:
    """Return the tags that a peer has automatically. `peer` is its id in hex."""
    machine_tags = (f"machine:{name}" for name in machine_names(home))
    secret_tags = (f"secret:{name}" for name in names(home))
    return frozenset({f"peer:{peer[:16]}", *machine_tags, *secret_tags})


def how_to_set(name: str) -> str:
    """Return the command that stores the secret `name` on a machine."""
    return command("grid", "secret", operands=[name])
