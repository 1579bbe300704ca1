"""Carries the settings of libpq, PostgreSQL's client library, from a user's shell to a task.

libpq takes each connection parameter from the URL, or else from a section of the service file, or
else from an environment variable. Tasks on a grid see neither the user's variables nor that file,
so they could silently read another database or schema. The settings are therefore looked up on the
user's machine and sent along. Passwords are never among them.

The settings become options in the URLs of the user's own tables, and not variables of the tasks.
They must not affect a view, which someone else may have defined for another server.
"""

from __future__ import annotations

import json
import os
import re
import urllib.parse
from dataclasses import replace
from pathlib import Path
from typing import Any

from grid.data.sql.sources.places import Place
from grid.data.sql.sources.urls import UrlOptions

FILES = ("passfile", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir")
"""The connection parameters whose values are paths."""
# The parameters whose variable is "PG" plus the upper-case name without underscores.
_REGULAR = """host hostaddr port user options channel_binding require_auth requirepeer
    target_session_attrs load_balance_hosts min_protocol_version max_protocol_version
    sslmode sslnegotiation sslcompression sslcertmode sslsni ssl_min_protocol_version
    ssl_max_protocol_version gssencmode krbsrvname gsslib gssdelegation service"""
VARIABLES = {key: "PG" + key.replace("_", "").upper() for key in (*_REGULAR.split(), *FILES)} | {
    "dbname": "PGDATABASE",
    "application_name": "PGAPPNAME",
    "connect_timeout": "PGCONNECT_TIMEOUT",
}
"""The environment variable for each connection parameter."""
SERVER_SETTINGS = {"PGTZ": "TimeZone", "PGDATESTYLE": "DateStyle", "PGGEQO": "geqo"}
"""The variables that have no connection parameter, with the server's setting that each one sets."""
SUBMITTED = "GRID_LIBPQ"
"""The variable of a submitted job that holds the submitter's libpq variables, as a JSON object."""
_CONFIDENTIAL = re.compile("password|secret|scram")


def completed(place: Place) -> Place:
    """Return `place` with options for all that libpq would add to its URL in this process."""
    url = urllib.parse.urlsplit(place.path)
    user, _, address = url.netloc.rpartition("@")
    in_url = {
        "user": user,
        "host": address.partition(":")[0],
        "port": address.rpartition("]")[2].partition(":")[2],
        "dbname": url.path[1:],
    }
    options = {key: value for key, value in _defaults(place).items() if not in_url.get(key)}
    options |= {key: value for key, value in place.options.items() if key != "service"}
    for name, setting in SERVER_SETTINGS.items():
        if (value := _environment().get(name, "")).lower() not in ("", "default"):
            escaped = re.sub(r"[\s\\]", r"\\\g<0>", value)
            options["options"] = f"{options.get('options', '')} -c {setting}={escaped}".lstrip()
    return replace(place, options=options)


def for_submission() -> dict[str, str]:
    """Return the environment that gives a submitted script the libpq settings of this process."""
    variables = {VARIABLES[key]: value for key, value in _defaults().items() if key in VARIABLES}
    variables |= {name: os.environ[name] for name in SERVER_SETTINGS if name in os.environ}
    # The job inherits some of these too. They must not outrank what the service file has said.
    inherited = {name: os.environ[name] for name in VARIABLES.values() if name in os.environ}
    return {SUBMITTED: json.dumps({**variables, "inherited": inherited})} if variables else {}


def _environment() -> dict[str, str]:
    """Return this process's variables, with the submitter's libpq variables as defaults."""
    submitted: dict[str, Any] = json.loads(os.environ.get(SUBMITTED, "{}"))
    inherited = submitted.pop("inherited", {})
    return submitted | {
        name: each for name, each in os.environ.items() if inherited.get(name) != each
    }


def password(place: Place) -> str | None:
    """Return the password that the service file or `PGPASSWORD` gives for `place`, if any."""
    return _service(place).get("password") or os.environ.get("PGPASSWORD")


def _defaults(place: Place | None = None) -> UrlOptions:
    """Return the parameters from the environment and the service file, without passwords."""
    environment = _environment()
    parameters = {"sslmode": "require"} if environment.get("PGREQUIRESSL", "")[:1] == "1" else {}
    parameters |= {key: environment[name] for key, name in VARIABLES.items() if name in environment}
    parameters.pop("service", None)
    return {
        # `sslrootcert=system` is not a path. It selects the system's certificates.
        key: os.path.abspath(value) if key in FILES and value != "system" else value
        for key, value in (parameters | _service(place)).items()
        if value and not _CONFIDENTIAL.search(key)
    }


def _service(place: Place | None) -> UrlOptions:
    """Return the parameters of the service that `place` or `PGSERVICE` names.

    If no file here defines the service, only its name is returned, and libpq reports the error.
    """
    name = (place.options.get("service") if place else None) or _environment().get("PGSERVICE")
    if not name:
        return {}
    paths = [os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")]
    if folder := os.environ.get("PGSYSCONFDIR"):
        paths.append(os.path.join(folder, "pg_service.conf"))
    for path in paths:
        try:
            lines = [line.strip() for line in os.fsdecode(Path(path).read_bytes()).splitlines()]
        except OSError:
            continue
        if f"[{name}]" in lines:
            parameters: UrlOptions = {}
            for line in lines[lines.index(f"[{name}]") + 1 :]:
                if line.startswith("["):
                    break
                key, equals, value = line.partition("=")
                if equals and not key.startswith("#"):
                    parameters.setdefault(key, value)
            return parameters
    return {"service": name}
