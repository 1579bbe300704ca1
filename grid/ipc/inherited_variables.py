"""Decides which of the variables that a user's process has inherited go to other machines.

Sending all would leak each secret that has an unusual name. Sending only those that a parser finds
in the code would lose the others silently, since any language or library may read a variable. The
rule therefore goes by the value, and knows of the job's code only its words:

    the variable                                   it is
    describes the machine (see `ambient.py`)       left here
    has a plain value, and no secret's name        sent
    is any other                                   withheld, and *missed* if the code names it

A *plain* value is a number, a short word, or a relative path in the project. A name that both
machines and users choose, such as GROUP, counts as the machine's unless the code names it.
Submissions, the calls from a shell and `grid.connect()` share this rule.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Final, NamedTuple

from grid.ipc.advice import contains
from grid.ipc.ambient import is_ambient, may_be_ambient
from grid.ipc.secrets import has_login, may_be_secret_variable

WORD_CHARS_MAX: Final = 7
"""A longer word may be a password."""
_NUMBER: Final = r"[-+]?(\d{1,15}(\.\d{0,20})?|\.\d{1,20})([eE][-+]?\d{1,3})?"
"""Matches a number. One with more digits may be a key, or that of a payment card."""
_SETTINGS_LIBRARY: Final = (
    r"\b(pydantic_settings|BaseSettings|dynaconf|environs|decouple|typed_settings|confuse"
    r"|auto_envvar_prefix|auto_env_var_prefix|default_env)\b"
)
"""Matches code that has a library derive the names of variables from those of its settings."""
_WINDOWS_HOST: Final = r"(DESKTOP|LAPTOP|WIN)-\w+"
"""Matches the host names that Windows makes up, one of which WSL has in NAME."""


class Code:
    """The texts of a job's code, settings and command, which are read when they are needed."""

    def __init__(self, texts: Iterable[bytes]) -> None:
        self._texts = texts

    @cached_property
    def _text(self) -> bytes:
        return b"\n".join(self._texts)

    @cached_property
    def has_settings_library(self) -> bool:
        return self.has(_SETTINGS_LIBRARY)

    def has(self, pattern: str) -> bool:
        return bool(re.search(os.fsencode(pattern), self._text))

    def has_any(self, words: Iterable[str]) -> bool:
        return any(map(self.has_word, words))

    def has_word(self, word: str) -> bool:
        # The first test spares compiling a pattern, whose leading literal speeds up the search.
        pattern = re.escape(word)
        return os.fsencode(word) in self._text and self.has(rf"{pattern}(?<!\w{pattern})(?!\w)")

    def names(self, variable: str) -> bool:
        """Return whether the code has the name of a variable or of an exported function."""
        if self.has_word(short_name(variable)):
            return True
        if not self.has_settings_library:
            return False
        # Such a library may read the setting `url` from APP_URL, or from DB__URL.
        prefix, _, setting = variable.partition("_")
        prefixes = prefix, f"{prefix}_", prefix.lower(), f"{prefix.lower()}_"
        has_prefix = bool(setting.strip("_")) and self.has_any(prefixes)
        return self.has_word(variable.lower()) or (
            has_prefix and self.has_word(setting.strip("_").lower())
        )


class Division(NamedTuple):
    """The names of the variables that are `sent`, and of the withheld ones that are `missed`."""

    sent: list[str]
    missed: list[str]


def divide(variables: Mapping[str, str], code: Code, project: str) -> Division:
    """Apply the rule. `project` is the folder that relative paths must stay in."""
    division = Division([], [])
    for name, value in sorted(variables.items()):
        if is_machines(name, value) or (may_be_ambient(name, value) and not code.names(name)):
            continue
        if is_plain(name, value, project):
            division.sent.append(name)
        elif code.names(name):
            division.missed.append(name)
    return division


def is_plain(name: str, value: str, project: str, folder: str = "") -> bool:
    """Return whether a variable can be told to hold no secret. Paths begin at `folder`."""
    is_word = not value or (value.isalpha() and len(value) <= WORD_CHARS_MAX)
    is_simple = is_word or bool(re.fullmatch(_NUMBER, value))
    return not is_secret(name, value) and (is_simple or _is_in_project(value, project, folder))


def is_secret(name: str, value: str) -> bool:
    return may_be_secret_variable(name) or has_login(os.fsencode(value))


def short_name(variable: str) -> str:
    """Return a variable's name, or that of the function which bash has exported in it."""
    function = re.fullmatch(r"BASH_FUNC_(.+)(%%|\(\))", variable)
    return function[1] if function else variable


def _is_in_project(value: str, project: str, folder: str) -> bool:
    """Return True for the relative path of an entry of the project, or of one in its folders."""
    path = os.path.abspath(os.path.join(folder, value))
    has_folder = os.path.dirname(value) and os.path.isdir(os.path.dirname(path))
    exists = bool(has_folder) or os.path.lexists(path)
    return exists and not os.path.isabs(value) and contains(project, path)


def is_machines(name: str, value: str) -> bool:
    """Return whether a variable surely describes this machine or its software."""
    prefix = os.environ.get("CONDA_PREFIX")
    if is_ambient(name, value) or (prefix and f"{prefix}/" in value):
        return True
    is_host = value == os.uname().nodename or bool(re.fullmatch(_WINDOWS_HOST, value))
    return may_be_ambient(name, value) and (is_host or value.startswith("/"))
