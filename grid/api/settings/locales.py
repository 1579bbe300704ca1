"""Replaces a locale that this machine lacks by one with the same encoding.

A job carries its submitter's locale to every machine. Where that is not installed, programs would
silently use ASCII, and count or cut bytes instead of characters. The job's own processes ask the C
library, because a sandbox may see other locales than the peer does.
"""

from __future__ import annotations

import _locale
import functools
import re
from collections.abc import Callable, Mapping
from typing import Final

VARIABLES: Final = (
    rb"LANG|LC_(ALL|CTYPE|COLLATE|NUMERIC|TIME|MONETARY|MESSAGES"
    rb"|PAPER|NAME|ADDRESS|TELEPHONE|MEASUREMENT|IDENTIFICATION)"
)
"""Matches the variables that name a locale. Others, such as LC_TERMINAL, only share the prefix."""

warn: Callable[[str], None] | None = None
"""Warns the user about this machine. It is None under `python job.py`, which replaces nothing."""


def usable_variables(env: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the locale variables that are in effect in `env`, with values that work here."""
    names = [b"LC_ALL"] if env.get(b"LC_ALL") else env
    return {
        name: _usable(env[name].decode("latin-1")).encode("latin-1")
        for name in names
        if re.fullmatch(VARIABLES, name)
    }


def usable_setting(setting: str, _base: str) -> str:
    """Return a result of `setlocale`, such as "LC_CTYPE=a;LC_TIME=b", with names that work here."""
    # A locale's name ends at ";", "/" or the end of the text. A category's name ends at "=".
    return re.sub(r"[^=;/]+(?![^;/])", lambda found: _usable(found[0]), setting)


@functools.lru_cache
def _usable(name: str) -> str:
    """Return `name` if that locale is installed. Otherwise warn, and return a replacement."""
    if not name or warn is None or _is_installed(name):
        return name
    import locale

    # Python's table knows the encoding of a name such as "de_DE". A Mac may give only "UTF-8".
    encoding = (name if "." in name else locale.normalize(name)).split(".")[-1].split("@")[0]
    languages = sorted({alias.split(".")[0] for alias in locale.locale_alias.values()})
    candidates = (f"{language}.{encoding}" for language in ("C", "en_US", *languages))
    replacement = next(filter(_is_installed, candidates), "C")
    description = "C, which knows only ASCII" if replacement == "C" else replacement
    warn(
        f"the locale {name} is not installed, so the job uses {description}: sorting and numbers "
        "may differ. Install it there, or submit with LC_ALL=C.UTF-8"
    )
    return replacement


def _is_installed(name: str) -> bool:
    original_locale = _locale.setlocale(_locale.LC_CTYPE)
    try:
        _locale.setlocale(_locale.LC_CTYPE, name)
    except _locale.Error:  # type: ignore[attr-defined]
        return False
    _locale.setlocale(_locale.LC_CTYPE, original_locale)
    return True
