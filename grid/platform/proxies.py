"""Reads the environment variables with which programs on this machine reach the internet.

They name the machine's proxies, and the certificates that it trusts. A company's proxy often signs
connections with a certificate of its own, so the two belong together. No standard defines these
variables, but most programs follow curl's and OpenSSL's.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Final

PROXIES: Final = "HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "ALL_PROXY", "NO_PROXY"
"""Each of these also has a spelling in lower case, which most programs prefer."""
CERTIFICATES: Final = (
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "AWS_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "NODE_EXTRA_CA_CERTS",
    "PIP_CERT",
)
"""Each of these names a file of trusted certificates, except that SSL_CERT_DIR lists folders."""


def proxies(env: Mapping[str, str]) -> dict[str, str]:
    """Return the proxy variables in `env`. Their values may contain passwords."""
    return {name: value for name, value in env.items() if name.upper() in PROXIES}


def certificates(env: Mapping[str, str]) -> dict[str, str]:
    """Return the certificate variables in `env`, with absolute paths."""
    return {
        name: os.pathsep.join(map(os.path.abspath, filter(None, env[name].split(os.pathsep))))
        for name in CERTIFICATES
        if env.get(name)
    }


def without_password(proxy: str) -> str:
    """Return a proxy's address without its user name and password. It need not have a scheme."""
    return re.sub(r"(?s)^(\w+://)?.*@", r"\1", proxy)
