"""Reads the settings with which uv would download from this machine's indexes.

uv can't save a wheel as a file, so `index.py` downloads wheels itself. To reach the same indexes,
it needs uv's credentials, certificates and proxies. Each credential is tied to one origin (scheme,
host and port), and is sent only there, even after a redirect. Unlike uv, we use no SOCKS proxy
and no keyring program.

Everything here blocks, and so runs in a thread.
"""

from __future__ import annotations

import base64
import json
import netrc
import os
import re
import ssl
import subprocess
import tomllib
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from grid.worker.processes import indexes, tools, uv_settings

_TRUE: Final = ("1", "true", "yes", "on")


class _Origin(NamedTuple):
    scheme: str
    host: str
    port: int


class Settings:
    """The part of this machine's settings for uv that concerns one download."""

    def __init__(self, found: uv_settings.Settings) -> None:
        self.env = found.variables
        self._index_urls = [found.indexes.default, *found.indexes.extra]
        self._files: list[dict[str, Any]] = []
        for path in indexes.uv_files(self.env):
            # uv itself reports a file that it can't parse.
            with suppress(OSError, ValueError):
                self._files.append(tomllib.loads(path.read_text("utf-8")))
        self._known: dict[_Origin, str] = {}
        """The cached "Authorization" header of each origin."""

    @property
    def is_offline(self) -> bool:
        """True if uv is told to stay off the network."""
        return (
            self.env.get("UV_OFFLINE", "").lower() in _TRUE or self._file_setting("offline") is True
        )

    def proxies(self, url: str) -> dict[str, str]:
        """Return the proxies for downloading a URL, by scheme. urllib itself obeys NO_PROXY."""
        # With the leading dots, "example.org" matches itself and its subdomains, and nothing else.
        host = f".{_origin(url).host}"
        if any(
            host.endswith("." + each.lstrip(".")) for each in self._file_setting("no-proxy") or ()
        ):
            return {}
        system = {"all": self.env.get("ALL_PROXY", ""), **urllib.request.getproxies()}
        chosen = {
            scheme: self._file_setting(f"{scheme}-proxy") or system.get(scheme) or system.get("all")
            for scheme in ("http", "https")
        }
        return {scheme: proxy for scheme, proxy in chosen.items() if proxy}

    def tls(self, host: str) -> ssl.SSLContext:
        """Return the context for a host, which is a name with an optional port. Raises OSError."""
        context = ssl.create_default_context()
        # The file may come from pip's settings, in which case OpenSSL has not seen the variable.
        if os.path.isfile(authorities := self.env.get("SSL_CERT_FILE", "")):
            context.load_verify_locations(authorities)
        if client := self.env.get("SSL_CLIENT_CERT"):
            context.load_cert_chain(client)
        insecure = self.env.get("UV_INSECURE_HOST", "").split()
        insecure += [each for file in self._files for each in file.get("allow-insecure-host", ())]
        names = ("*", host, urlsplit(f"//{host}").hostname)
        if any(each.rpartition("://")[2].rstrip("/") in names for each in insecure):
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context

    def authorization(self, url: str) -> str:
        """Return the value of the header "Authorization" for a URL, or "" if there is none."""
        origin = _origin(url)
        if origin not in self._known:
            login = next(self._logins(url), None)
            self._known[origin] = (
                "Basic " + base64.b64encode(":".join(login).encode()).decode()
                if login
                else self._stored(url)
            )
        return self._known[origin]

    def _logins(self, url: str) -> Iterator[tuple[str, str]]:
        """Yield the user names and passwords for a URL's origin, in uv's order of preference."""
        origin = _origin(url)
        for name, index in self._named():
            prefix = "UV_INDEX_" + re.sub(r"[^A-Z0-9]", "_", name.upper())
            user, password = (self.env.get(f"{prefix}_{x}", "") for x in ("USERNAME", "PASSWORD"))
            if _origin(index) == origin and (user or password):
                yield user, password
        same_origin_urls = [
            urlsplit(each) for each in (url, *self._index_urls) if _origin(each) == origin
        ]
        for parts in same_origin_urls:
            if parts.password is not None:
                yield unquote(parts.username or ""), unquote(parts.password)
        with suppress(OSError, netrc.NetrcParseError):
            hosts = netrc.netrc(self.env.get("NETRC") or os.path.expanduser("~/.netrc")).hosts
            is_index = origin in map(_origin, self._index_urls)
            if entry := hosts.get(origin.host) or (hosts.get("default") if is_index else None):
                login, _account, netrc_password = entry
                yield login, netrc_password or ""
        # Some indexes take a token as the user name.
        yield from ((unquote(parts.username), "") for parts in same_origin_urls if parts.username)

    def _named(self) -> Iterator[tuple[str, str]]:
        """Yield the name and URL of each index that has a name."""
        listed = f"{self.env.get('UV_INDEX', '')} {self.env.get('UV_DEFAULT_INDEX', '')}"
        yield from re.findall(r"(?<!\S)([\w.-]+)=(\S+)", listed)
        for file in self._files:
            yield from ((x["name"], x["url"]) for x in file.get("index", ()) if "name" in x)

    def _stored(self, url: str) -> str:
        """Return the header that `uv auth login` has stored for a URL, or ""."""
        command = [tools.uv_program(), "auth", "helper", "--protocol", "bazel", "get"]
        with suppress(OSError, subprocess.SubprocessError, ValueError, LookupError):
            process = subprocess.run(
                command,
                input=json.dumps({"uri": url}).encode(),
                capture_output=True,
                env=self.env,
                timeout=indexes.ASK_S_MAX,
                check=True,
            )
            return str(json.loads(process.stdout)["headers"]["Authorization"][0])
        return ""

    def _file_setting(self, key: str) -> Any:
        """Return a setting from the first of uv's configuration files that has it, or None."""
        return next((file[key] for file in self._files if key in file), None)


def _origin(url: str) -> _Origin:
    parts = urlsplit(url)
    usual_port = 443 if parts.scheme == "https" else 80
    return _Origin(parts.scheme, parts.hostname or "", parts.port or usual_port)
