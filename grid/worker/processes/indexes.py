"""Finds out which package indexes this machine is configured to use.

uv reads its own settings, and ignores pip's. Many machines have only pip's, however, and their
owners expect a company's index to be used. This module therefore translates pip's settings into
uv's environment variables if uv has no index of its own.

Only the machine's own settings are read, and never those of a job or a project. The URLs may
contain passwords, so they must not be logged, stored or sent without `without_credentials`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

PYPI: Final = "https://pypi.org/simple"
ASK_S_MAX: Final = 60.0
"""The time limit for asking uv about its settings. uv makes no request to answer that."""


@dataclass(frozen=True)
class Indexes:
    """The package indexes of a machine."""

    default: str = PYPI
    """The URL of the index that takes the place of PyPI, or "" if indexes are switched off."""
    extra: tuple[str, ...] = ()
    """The URLs of the other indexes and folders of wheels that uv's own settings name."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """The environment variables that make uv use pip's default index. They may be empty."""
    pip_extra: tuple[str, ...] = ()
    """The URLs in pip's `extra-index-url`. They are not part of `variables`."""
    links: tuple[str, ...] = ()
    """The URLs in `extra` that are folders of wheels, and not indexes."""

    def fingerprint(self, env: Mapping[str, str]) -> str:
        """Return a hash of the default index, and of the credentials for indexes in `env`.

        Two processes of one user get the same packages from their default index if their
        fingerprints are equal.
        """
        names = sorted(
            name for name in env if re.fullmatch(r"UV_INDEX_.+_(USERNAME|PASSWORD)", name)
        )
        text = "\0".join((self.default, *(f"{name}={env[name]}" for name in names)))
        return hashlib.sha256(os.fsencode(text)).hexdigest()


def configured(uv: str, env: Mapping[str, str]) -> Indexes:
    """Return the indexes that the program `uv` should use under the environment variables `env`.

    This blocks while uv runs. If uv can't read its settings, the defaults are returned, and the
    next real run of uv reports the problem.
    """
    # Compiling an empty list of requirements makes uv print just the indexes that it would use.
    command = [uv, "pip", "compile", "--quiet", "--no-header", "--offline", "--python"]
    command += [sys.executable, "--emit-index-url", "--emit-find-links", "-"]
    try:
        process = subprocess.run(
            command,
            input="",
            capture_output=True,
            text=True,
            env=env,
            timeout=ASK_S_MAX,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return Indexes()
    options = re.findall(r"(?m)^--([\w-]+) (.+)$", process.stdout)
    default = next((url for name, url in options if name == "index-url"), "")
    extra = tuple(url for name, url in options if name != "index-url")
    # uv has indexes of its own, so pip's settings are ignored.
    if default != PYPI or extra:
        return Indexes(
            default, extra, links=tuple(url for name, url in options if name == "find-links")
        )
    pip = _pip_settings(env)
    if pip.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        # Clusters without internet access keep their wheels in folders. uv has no variable that
        # switches indexes off, so its default index becomes a folder that contains nothing.
        links = ",".join(pip.get("find-links", "").split())
        empty_index = {"UV_DEFAULT_INDEX": "file:///nonexistent"}
        return Indexes("", (), empty_index | ({"UV_FIND_LINKS": links} if links else {}))
    default = pip.get("index-url") or PYPI
    variables = {"UV_DEFAULT_INDEX": default} if default != PYPI else {}
    for key, name in (("cert", "SSL_CERT_FILE"), ("proxy", "ALL_PROXY")):
        if pip.get(key) and not env.get(name):
            variables[name] = os.path.expanduser(pip[key])
    if hosts := pip.get("trusted-host"):
        variables["UV_INSECURE_HOST"] = " ".join(
            [*env.get("UV_INSECURE_HOST", "").split(), *hosts.split()]
        )
    return Indexes(default, (), variables, tuple(pip.get("extra-index-url", "").split()))


def without_credentials(text: str) -> str:
    """Return `text` without the user names and passwords of the URLs in it."""
    return re.sub(r"(?<=://)[^/\s]*@", "", text)


def without_repeats(found: list[Any]) -> list[Any]:
    """Keep the first index of each name, and the first default. uv rejects a second in one file."""
    unique_indexes: list[Any] = []
    for index in found:
        if not isinstance(index, dict) or not any(
            index.get(key) and isinstance(other, dict) and index[key] == other.get(key)
            for other in unique_indexes
            for key in ("name", "default")
        ):
            unique_indexes.append(index)
    return unique_indexes


def uv_files(env: Mapping[str, str]) -> list[Path]:
    """Return the machine's files that uv reads under `env`. The first has precedence."""
    if env.get("UV_CONFIG_FILE"):
        return [Path(env["UV_CONFIG_FILE"]).absolute()]
    if _is_set(env, "UV_NO_CONFIG"):
        return []
    user_folder = env.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    system_folders = [*(env.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(os.pathsep), "/etc"]
    groups = [[user_folder], [] if _is_set(env, "UV_NO_SYSTEM_CONFIG") else system_folders]
    candidates = [[Path(folder, "uv/uv.toml") for folder in group] for group in groups]
    # uv reads the user's file, and only the first of the system's files that exists.
    return [file for group in candidates for file in list(filter(os.path.isfile, group))[:1]]


def _is_set(env: Mapping[str, str], name: str) -> bool:
    return env.get(name, "").lower() in ("1", "true", "t", "yes", "y", "on")


def _pip_settings(env: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of `pip install`, by the rules in pip's guide to its configuration."""
    import configparser

    explicit_file = env.get("PIP_CONFIG_FILE", "")
    home = Path(env.get("HOME") or os.path.expanduser("~"))
    system_folders = (env.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(os.pathsep)
    files = [*(Path(folder, "pip/pip.conf") for folder in system_folders), Path("/etc/pip.conf")]
    if not os.path.exists(explicit_file):
        files += [
            home / ".pip/pip.conf",
            Path(env.get("XDG_CONFIG_HOME") or home / ".config", "pip/pip.conf"),
            home / "Library/Application Support/pip/pip.conf",
        ]
    files += [Path(env.get("VIRTUAL_ENV") or sys.prefix, "pip.conf"), Path(explicit_file)]
    sections: dict[str, dict[str, str]] = {"global": {}, "install": {}}
    for file in files if explicit_file != os.devnull else ():
        parser = configparser.RawConfigParser()
        # pip itself reports a file that it can't parse.
        with contextlib.suppress(configparser.Error, UnicodeDecodeError):
            parser.read(file, encoding="utf-8")
        for name in filter(parser.has_section, sections):
            sections[name] |= {key.replace("_", "-"): value for key, value in parser.items(name)}
    env_settings = {
        name.removeprefix("PIP_").lower().replace("_", "-"): value
        for name, value in env.items()
        if name.startswith("PIP_") and value
    }
    return sections["global"] | sections["install"] | env_settings
