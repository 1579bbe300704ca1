"""Finds uv, the package manager, and chooses the environment variables that it gets.

`grid submit` needs this too, and would wait a tenth of a second for trio if this imported it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Final, TypeAlias

from grid.protocol.errors import PeerError

_ACCESS: Final = re.compile(
    r"UV_((DEFAULT_|EXTRA_)?INDEX\w*|FIND_LINKS|TORCH_BACKEND|OFFLINE|\w+_(URL|MIRROR)"
    r"|KEYRING_PROVIDER|CREDENTIALS_DIR|\w+_TOKEN|API_KEY|NATIVE_TLS|SYSTEM_CERTS|INSECURE_\w+"
    r"|HTTP_RETRIES|\w+_TIMEOUT|CONCURRENT_\w+|STACK_SIZE|CACHE_DIR|NO_CACHE|GIT_LFS|PREVIEW\w*"
    r"|CONFIG_FILE|NO_(SYSTEM_)?CONFIG|PYTHON_\w+|(NO_)?MANAGED_PYTHON|LIBC|NO_BUILD(_PACKAGE)?"
    r"|SKIP_WHEEL_FILENAME_CHECK|TLS_\w+)"
)
"""uv's variables that say where packages and interpreters come from, and how to get them."""
_VERSIONS: Final = re.compile(
    r"UV_((BUILD_)?CONSTRAINT|OVERRIDE|EXCLUDE\w*|RESOLUTION|PRERELEASE|FORK_STRATEGY"
    r"|NO_(SOURCES|BINARY)(_PACKAGE)?|NO_BUILD_ISOLATION)"
)
"""uv's variables that choose versions and files. `uv_settings.py` explains these kinds."""

Variables: TypeAlias = Mapping[str, str]
"""Environment variables, by name."""


class EnvironmentFailed(PeerError):
    """A job's environment can't be built. The message is meant for the job's author."""


def uv_program() -> str:
    """Return the path of uv. Raises EnvironmentFailed."""
    import uv

    try:
        return uv.find_uv_bin()
    except FileNotFoundError as error:
        raise EnvironmentFailed(
            "uv is not installed properly on this peer: the uv executable is missing. "
            "Reinstall peergrid on that machine"
        ) from error


def uv_variables() -> dict[str, str]:
    """Return the environment variables under which uv chooses the versions of packages."""
    choices = {name: value for name, value in os.environ.items() if _VERSIONS.fullmatch(name)}
    return install_variables() | choices


def install_variables(downloads: bool = False) -> dict[str, str]:
    """Return the environment variables for uv once the versions are fixed.

    `downloads` allows uv to download an interpreter. To install from this machine's indexes, use
    `uv_settings.for_installs` instead.
    """
    env = {
        name: value
        for name, value in os.environ.items()
        if name not in ("VIRTUAL_ENV", "CONDA_PREFIX")
        and (not name.startswith("UV_") or _ACCESS.fullmatch(name))
    }
    # Without this setting, uv would obey a uv.toml in any parent folder, even one that another user
    # has placed in /tmp.
    env["UV_PROJECT"] = "/"
    return env | {
        "UV_PYTHON_DOWNLOADS": "manual" if downloads else "never",
        "UV_NO_PROGRESS": "1",
        "UV_NO_WRAP": "1",
        "NO_COLOR": "1",
    }
