"""Recognizes the user's caches, whose changes need no warning."""

import functools
import re


@functools.lru_cache(1024)
def is_cache_name(name: str) -> bool:
    """Return True if the name of a variable or attribute declares it to be a cache."""
    return bool(re.search(r"cache|memo(?![a-z])|memoi[sz]", name, re.IGNORECASE))
