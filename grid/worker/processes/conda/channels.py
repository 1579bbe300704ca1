"""Reads this machine's settings of conda, and translates between channels' names and URLs.

As with Python's indexes, each machine decides where its packages come from. A lock has a channel's
name, such as "conda-forge", and a machine looks that name up on its own mirror, with its own
credentials. A channel without a name appears in the lock in one of two forms:

- If the environment file spells its URL out, the lock has the URL without credentials. A machine
  contacts it only if its own settings list it too, it trusts the submitter, or it has
  `--allow-network`.
- Any other URL could have a secret in any part, so the lock has only its host and its hash. Only a
  machine whose settings list that channel can use it. A folder always has this form, so a job can't
  make a machine read a folder that its owner has not listed.

A *lock* here is a job's list of pinned packages (see `lock.py`).
"""

from __future__ import annotations

import hashlib
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import msgspec
import yaml

from grid.worker.processes.indexes import without_credentials
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed

ANACONDA_ORG: Final = "https://conda.anaconda.org"
DEFAULTS: Final = "https://repo.anaconda.com/pkgs/main", "https://repo.anaconda.com/pkgs/r"
"""The channels for which the name "defaults" stands."""
FOLDERS: Final = (
    *("/etc/conda", "/var/lib/conda", "$CONDA_EXE/../..", "$CONDA_ROOT", "$MAMBA_ROOT_PREFIX"),
    *("~/.config/conda", "$XDG_CONFIG_HOME/conda", "~/.conda"),
)
IN_FOLDER: Final = ".condarc", "condarc", "condarc.d"
PLACES: Final = (
    *map("/".join, itertools.product(FOLDERS, IN_FOLDER)),
    *("~/.condarc", "~/.mambarc", "$CONDA_PREFIX/.condarc", "$CONDA_PREFIX/condarc"),
    *("$CONDA_PREFIX/condarc.d", "$CONDARC", "$MAMBARC"),
)
"""The files and folders with settings. A later one takes priority over an earlier one."""
_FINAL: Final = re.compile(rb"^(\w+) *:.*#!final", re.MULTILINE)
"""Matches a setting that is marked so that later files can't change it."""
_PATHS: Final = "/", ".", "~"
"""A channel that begins with one of these is a folder."""
_NAME: Final = re.compile(r"\w[\w.-]*(/\w[\w.-]*)*", re.ASCII)


def _files() -> Iterator[Path]:
    """Yield the files in `PLACES`. Like conda, take only the YAML files of a folder."""
    for name in PLACES:
        path = Path(os.path.normpath(os.path.expanduser(os.path.expandvars(name))))
        if path.is_absolute() and os.path.isfile(path):
            yield path
        elif path.is_absolute() and os.path.isdir(path):
            yield from sorted([*path.glob("*.yml"), *path.glob("*.yaml")])


class Channels(msgspec.Struct):
    """The settings that say where conda packages come from, under their names in `.condarc`."""

    channels: list[str] = []
    channel_alias: str = ANACONDA_ORG
    default_channels: list[str] = msgspec.field(default_factory=lambda: [*DEFAULTS])
    custom_channels: dict[str, str] = {}
    custom_multichannels: dict[str, list[str]] = {}
    mirrored_channels: dict[str, list[str]] = {}
    channel_priority: str | bool = "flexible"
    proxy_servers: dict[str, Any] = {}
    certificates: str | bool = msgspec.field(name="ssl_verify", default=True)

    @classmethod
    def configured(cls) -> Channels:
        """Return this machine's settings. Raises EnvironmentFailed if a file is malformed."""
        settings: dict[str, Any] = {}
        final_keys: list[str] = []
        for path in _files():
            try:
                text = path.read_bytes()
                file_settings = {
                    key: value
                    for key, value in (yaml.safe_load(text) or {}).items()
                    if value is not None and key not in final_keys
                }
                settings = _merged(settings, file_settings)
                final_keys += map(bytes.decode, _FINAL.findall(text))
                # Validate after each file, so that an error names the file at fault.
                msgspec.convert(settings, cls)
            # The parser's message is left out, because it may quote a password.
            except (OSError, yaml.YAMLError, AttributeError, msgspec.ValidationError):
                raise EnvironmentFailed(
                    f"{CANT_BUILD}{path} is not a valid .condarc: correct or remove it"
                ) from None
        for key in ("channel_alias", "ssl_verify", "channel_priority"):
            if value := os.environ.get(f"CONDA_{key.upper()}"):
                settings[key] = value
        return msgspec.convert(settings, cls)

    def urls(self, channel: str) -> list[str]:
        """Return the URLs, with credentials, of an entry in a list of channels."""
        groups = {"defaults": self.default_channels, "nodefaults": []} | self.custom_multichannels
        return [self._url(each) for each in groups.get(channel, [channel])]

    def name(self, url: str, public_text: str = "") -> str:
        """Return what a lock calls the channel at `url`. `public_text` is the environment file.

        That is the first of these that applies:

        1. The name that the settings or conda's defaults give to the URL, such as "pkgs/main".
        2. Its path below `channel_alias` or anaconda.org, such as "conda-forge".
        3. The URL without credentials, if the environment file has it.
        4. Its host and its hash, as in "repo.example.org#" followed by 16 hex digits.
        """
        bare = _without_secrets(url)
        for name, channel_url in (*self._places.items(), *_default_urls_by_name(DEFAULTS).items()):
            if bare == _without_secrets(os.path.expandvars(channel_url)):
                return name
        for server in (_without_secrets(os.path.expandvars(self.channel_alias)), ANACONDA_ORG):
            if bare.startswith(f"{server}/"):
                return bare.removeprefix(f"{server}/")
        if bare.startswith("http") and bare in _without_secrets(public_text):
            return bare
        return (
            f"{urlsplit(bare).hostname or 'file'}#{hashlib.sha256(bare.encode()).hexdigest():.16}"
        )

    def locate(self, name: str, anywhere: bool) -> str:
        """Return this machine's URL for a channel of a lock. Raises EnvironmentFailed.

        `anywhere` allows an http(s) URL that the settings don't list.
        """
        for url in (url for entry in self.channels for url in self.urls(entry)):
            if name in (self.name(url), _without_secrets(url)):
                return url
        is_url = name.startswith(("http://", "https://"))
        if _NAME.fullmatch(name) or (is_url and anywhere):
            return name if is_url else self._url(name)
        or_trust = ", or type there: grid trust PEER" if is_url else ""
        raise EnvironmentFailed(
            f"{CANT_BUILD}the conda channel {name:.200} is not one of this machine's: add its URL "
            f"to `channels` in ~/.condarc there{or_trust}"
        )

    def variables(self) -> dict[str, str]:
        """Return the environment variables that apply the proxies and the certificates."""
        env = {
            f"{scheme}_proxy".upper(): os.path.expandvars(url)
            for scheme, url in self.proxy_servers.items()
            if scheme in ("http", "https") and isinstance(url, str)
        }
        for place in (os.environ.get("REQUESTS_CA_BUNDLE", ""), str(self.certificates)):
            if os.path.exists(path := os.path.expanduser(place)):
                env["SSL_CERT_DIR" if os.path.isdir(path) else "SSL_CERT_FILE"] = path
        return env

    @property
    def _places(self) -> dict[str, str]:
        """The URLs of the named channels that are not below `channel_alias`."""
        return (
            _default_urls_by_name((*DEFAULTS, *self.default_channels))
            | {name: f"{url.rstrip('/')}/{name}" for name, url in self.custom_channels.items()}
            | {name: urls[0] for name, urls in self.mirrored_channels.items() if urls}
        )

    def _url(self, channel: str) -> str:
        channel = os.path.expandvars(channel)
        if "://" not in channel and not channel.startswith(_PATHS):
            channel = self._places.get(channel, f"{self.channel_alias.rstrip('/')}/{channel}")
            channel = os.path.expandvars(channel)
        if channel.startswith("file://"):
            channel = unquote(urlsplit(channel).path)
        # A folder gets one spelling, since locks name it by its hash. Symbolic links stay, because
        # their targets may differ between machines.
        if channel.startswith(_PATHS):
            return Path(os.path.abspath(os.path.expanduser(channel))).as_uri()
        return channel.rstrip("/")


def _merged(earlier: Any, later: Any) -> Any:
    """Merge two files' values as conda does: maps by key, and lists with the later file's first.

    Unlike conda, ignore the marks `#!top` and `#!bottom`.
    """
    if isinstance(earlier, dict) and isinstance(later, dict):
        return earlier | {key: _merged(earlier.get(key), later[key]) for key in later}
    if isinstance(earlier, list) and isinstance(later, list):
        return later + [each for each in earlier if each not in later]
    return later


def _default_urls_by_name(urls: tuple[str, ...]) -> dict[str, str]:
    """Name the parts of "defaults" as conda does, such as "pkgs/main", also on a mirror."""
    return {f"pkgs/{url.rstrip('/').rpartition('/')[2]}": url for url in urls if "://" in url}


def _without_secrets(text: str) -> str:
    """Return a text without the passwords, tokens and queries of the URLs in it."""
    return re.sub(r"/t/[^/\s]+|\?\S*", "", without_credentials(text)).rstrip("/")
