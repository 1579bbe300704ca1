"""Finds the part of `dask.config` that the tasks of a graph need, and applies it in them.

A restarted script reuses recorded results only if it makes identical calls, possibly on another
machine. A script therefore sends only the values that it has set itself, and not those from its
machine's YAML files and variables, which every worker reads for itself. Those may also hold
credentials, which must not enter the job's log.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Any

from dask import config

from grid.api.extension import can_send

_LOCAL = ("scheduler", "num-workers", "pool", "cache", "temporary-directory")
"""The settings that concern only the script's process or machine."""


def changed() -> dict[str, Any]:
    """Return the settings that workers would otherwise lack, sorted by their dotted names.

    A value that can't be pickled is left out, with a warning.
    """
    base: dict[str, Any] = {}
    for defaults in config.defaults:
        config.update(base, defaults, priority="old")
    config.update(base, config.collect())
    baseline = dict(_leaves(base, ()))
    return {
        name: value
        for name, value in sorted(_leaves(config.config, baseline), key=lambda pair: pair[0])
        if name.replace("_", "-") not in _LOCAL
        and not (name in baseline and _same(value, baseline[name]))
        and can_send(value, f"Dask's setting {name}")
    }


def applied(settings: dict[str, Any]) -> Any:
    """Return a context manager in which `dask.config` has these results of `changed`.

    The changed sections are copies, so a task's result may refer to them after the block.
    """
    top_keys = {config.canonical_name(name.partition(".")[0], config.config) for name in settings}
    sections = config.merge({key: value for key, value in config.config.items() if key in top_keys})
    config.set(settings, config=sections)
    return config.set(sections)


def _same(value: Any, known: Any) -> bool:
    # Comparing the types first keeps a value such as a numpy array from being compared at all.
    return type(value) is type(known) and bool(value == known)


def _leaves(
    settings: Mapping[str, Any], whole: Container[str], prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of each setting in nested dicts.

    A dict is one value if its name is in `whole`, or if its keys can't be parts of a dotted name.
    """
    for key, value in settings.items():
        name = prefix + key
        is_section = type(value) is dict and all(type(k) is str and "." not in k for k in value)
        if is_section and value and name not in whole:
            yield from _leaves(value, whole, f"{name}.")
        else:
            yield name, value
