"""Decides which paths a message must never suggest for `--share` or `--file`.

Users type what a message suggests. The jobs of all members can read a shared folder, and all
members can read a file that is sent. No message therefore suggests credentials, a home folder, a
peer's home, or a folder that contains one of those. Only `for_secrets` names the option for a file
that a job needs, together with who could read it.

A job can't examine a path that its sandbox hides, so the checks here go by names. On the user's
machine, `grid.packing.credentials` also looks at contents.
"""

from __future__ import annotations

import os
import re
from typing import Final

from grid.ipc.patterns import SECRET_PATH, is_peer_home
from grid.ipc.phrases import command

FOR_SECRETS: Final = (
    "it may hold secrets, which other members must not see. Pass the values that the job needs "
    "with --env NAME, or store a password for SQL on the machine with grid secret NAME"
)
FOR_PERSONAL: Final = (
    "it may contain private files and keys, which other members must not see. "
    "Keep what the job needs in a folder of its own, and use that"
)
FOR_PEER: Final = (
    "it belongs to the peer, and has none of your files. "
    "Send what the job needs with it, and use a relative path"
)
_OTHER_SECRETS: Final = (
    r"^/etc/(g?shadow-?|ssh|ssl/private|pki/tls/private|letsencrypt|sudoers[^/]*)(/|\Z)"
    r"|^(/var)?/run/(secrets|user)(/|\Z)|/krb5cc_[^/]*\Z|/docker\.sock\Z|key[^/]*\.pem\Z"
    r"|/\.(kaggle|password-store|mozilla|pg_service\.conf|databrickscfg)(/|\Z)|/keyrings(/|\Z)"
)
"""A pattern for the credentials of the system and of programs that `SECRET_PATH` doesn't cover."""
_PERSONAL: Final = (
    r"/root|/etc(/ssl|/pki)?|(/var)?/(run|tmp)|/var|.*/\.(config|cache|local(/share|/state)?)"
    r"|.*/\.(cache/huggingface|huggingface|cargo|m2|gradle|postgresql)"
)
"""A pattern for the folders in which credentials usually lie among other files."""
_ANY_HOME: Final = r".*/(home|homes|Users)(/[^/]+)?"
"""A pattern for other users' home folders. A job may name its submitter's on any machine."""


def contains(folder: str, path: str) -> bool:
    """Return whether a normalized absolute `path` is `folder` or lies below it."""
    return f"{path}/".startswith(folder.rstrip("/") + "/")


def objection(path: str, peer_home: str = "") -> str:
    """Return the advice to give instead of suggesting `path`, or "" if it may be suggested.

    `peer_home` is the home of this machine's peer, if the caller knows it.
    """
    path = os.path.abspath(os.path.expanduser(path))
    spellings = path, os.path.realpath(path)
    return next(filter(None, (_objection(each, peer_home) for each in spellings)), "")


def for_secrets(*names: str) -> str:
    """Return the advice for files that a job needs, but that seem to hold secrets."""
    options = " ".join(command("--file", name) for name in names)
    return (
        "it may hold secrets, and all members of the grid could read it. "
        f"Pass the values with --env NAME, or to send it anyway, add {options}"
    )


def is_secret_name(path: str) -> bool:
    """Return whether credentials are usually stored under this path."""
    return bool(SECRET_PATH.search(path) or re.search(_OTHER_SECRETS, path))


def _objection(path: str, peer_home: str) -> str:
    if is_secret_name(path):
        return FOR_SECRETS
    if _is_personal(path):
        return FOR_PERSONAL
    for home in _spellings(peer_home) if peer_home else ():
        if contains(home, path):
            return FOR_PEER
        if contains(path, home):
            return FOR_PERSONAL
    if "/.local/state/peergrid/" in f"{path}/" or is_peer_home(path):
        return FOR_PEER
    return ""


def _is_personal(path: str) -> bool:
    homes = _spellings(os.path.expanduser("~"))
    if any(contains(path, home) for home in homes) or re.fullmatch(_PERSONAL, path):
        return True
    is_in_own_home = any(contains(home, path) for home in homes if home != "/")
    return not is_in_own_home and bool(re.fullmatch(_ANY_HOME, path))


def _spellings(path: str) -> tuple[str, str]:
    return os.path.abspath(path), os.path.realpath(path)
