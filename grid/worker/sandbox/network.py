"""Gives a job with `--network` the proxies and certificates of the machine that it runs on.

The variables become part of each process's initial environment, and never of the job's record. A
script sends its tasks only the changes that it makes to that environment, so each machine keeps its
own values.

A proxy's password is often its user's password for everything else, too. Only a job that may read
the machine's `grid secret`s gets it. The same goes for a private key in a file of certificates.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Collection
from typing import Final

from grid.platform import proxies
from grid.worker.sandbox import visible

FILES_MAX: Final = 512
"""The number of certificate files that a sandbox shows. Each needs a mount, and a complete set of
the public authorities has about 300 names.
"""
FILE_BYTES_MAX: Final = 16 << 20
"""A larger file is no bundle of certificates. A complete one has about 300 kB."""


def variables(trusted: bool, given: Collection[str]) -> dict[str, str]:
    """Return this machine's variables for a job that has set those named in `given` itself.

    Both spellings of a given name are left out, or the machine's `https_proxy` would take
    precedence over the job's `HTTPS_PROXY`.
    """
    env = proxies.proxies(os.environ)
    if not trusted:
        env = {name: proxies.without_password(value) for name, value in env.items()}
    overridden = {name.upper() for name in given}
    env |= proxies.certificates(os.environ)
    return {name: value for name, value in env.items() if name.upper() not in overridden}


def certificate_files(trusted: bool) -> tuple[str, ...]:
    """Return the files that the certificate variables name, for the sandbox to show. This blocks.

    A folder is not shown as a whole, because one such as /etc/ssl has private keys below it.
    """
    values = proxies.certificates(os.environ).values()
    shown: list[str] = []
    for path in dict.fromkeys(path for value in values for path in value.split(os.pathsep)):
        # Every sandbox has the system's certificates, but `path` may be a link to them.
        if os.path.realpath(path) in visible.CERTIFICATES:
            shown.append(path)
        else:
            files = [path, *visible.matching([f"{glob.escape(path)}/*"])]
            shown += [file for file in files if _may_show(file, trusted)]
    return tuple(shown[:FILES_MAX])


def _may_show(path: str, trusted: bool) -> bool:
    if not os.path.isfile(path):
        return False
    try:
        with open(path, "rb") as file:
            text = file.read(FILE_BYTES_MAX + 1)
    except OSError:
        return False
    is_bundle = b"CERTIFICATE-----" in text and len(text) <= FILE_BYTES_MAX
    return trusted or (is_bundle and b"PRIVATE KEY-----" not in text)
