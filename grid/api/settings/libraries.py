"""Defines the global options of numpy, matplotlib and pandas as settings that are sent to tasks.

A script that calls `numpy.seterr` or changes `matplotlib.rcParams` expects its tasks to behave
accordingly. `process.py` uses the `LIBRARIES` table to detect such changes and to apply them in
workers. Only options that differ from the library's defaults are sent. If there are none, a worker
doesn't have to import the library.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Callable
from typing import Any, Final

from grid.api.settings.standard import Setting

Options = dict[str, Any]


def _library(
    name: str,
    read: Callable[[Any], tuple[Options, Options]],
    update: Callable[[Any, Options], None],
    setters: tuple[str, ...],
    contextual: bool = False,
) -> Setting:
    """Return the setting for the options of the library `name`.

    `read` takes the library's module, and returns its current options and their defaults. `update`
    takes the module and the options to set. `setters` and `contextual` are as in `Setting`.
    """

    def changed() -> Options:
        try:
            current_options, defaults = read(sys.modules[name])
        # The library isn't imported, or its import hasn't finished.
        except (KeyError, AttributeError):
            return {}
        return {
            option: value
            for option, value in current_options.items()
            if option in defaults and value != defaults[option]
        }

    def apply(options: Options) -> None:
        library = importlib.import_module(name) if options else sys.modules[name]
        _, defaults = read(library)
        # Setting a deprecated option would otherwise print a warning.
        with warnings.catch_warnings(action="ignore"):
            update(library, {option: defaults[option] for option in changed()} | options)

    return Setting(
        changed,
        apply,
        setters,
        lambda value, _: list(value.items()),
        lambda pairs, _: dict(pairs),
        contextual=contextual,
    )


NUMPY_ERRORS = {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
NUMPY_PRINTING = {
    "precision": 8,
    "threshold": 1000,
    "edgeitems": 3,
    "linewidth": 75,
    "suppress": False,
    "nanstr": "nan",
    "infstr": "inf",
    "sign": "-",
    "floatmode": "maxprec",
    "formatter": None,
    "legacy": False,
}


HEADLESS_BACKENDS: Final = ("agg", "cairo", "pdf", "pgf", "ps", "svg", "template")


def _read_matplotlib(library: Any) -> tuple[Options, Options]:
    """Return matplotlib's current options and their defaults.

    A worker may have no display, so the backend option is included only if that backend works
    without a display.
    """
    options = dict(dict.items(library.rcParams))
    if str(options["backend"]).lower() not in HEADLESS_BACKENDS:
        del options["backend"]
    return options, dict(dict.items(library.rcParamsDefault))


def _update_matplotlib(library: Any, options: Options) -> None:
    for option, value in options.items():
        dict.__setitem__(library.rcParams, option, value)


def _read_pandas(library: Any) -> tuple[Options, Options]:
    config = library._config.config
    defaults = {
        option: registration.defval for option, registration in config._registered_options.items()
    }
    options = {}
    for option in defaults:
        group, name = config._get_root(option)
        options[option] = group[name]
    return options, defaults


def _update_pandas(library: Any, options: Options) -> None:
    for option, value in options.items():
        library.set_option(option, value)


LIBRARIES: dict[str, Setting] = {
    "numpy's errors": _library(
        "numpy",
        lambda numpy: (numpy.geterr(), NUMPY_ERRORS),
        lambda numpy, options: numpy.seterr(**options),
        ("numpy.seterr",),
        contextual=True,
    ),
    "numpy's printing": _library(
        "numpy",
        lambda numpy: (numpy.get_printoptions(), NUMPY_PRINTING),
        lambda numpy, options: numpy.set_printoptions(**options),
        ("numpy.set_printoptions",),
        contextual=True,
    ),
    "matplotlib's options": _library(
        "matplotlib",
        _read_matplotlib,
        _update_matplotlib,
        ("matplotlib.RcParams._set", "matplotlib.RcParams._update_raw"),
    ),
    "pandas' options": _library(
        "pandas",
        _read_pandas,
        _update_pandas,
        ("pandas._config.config._set_option", "pandas._config.config._set_option_impl"),
    ),
}
PRIVATE_SETTERS: Final = {"matplotlib": "matplotlib's options", "pandas": "pandas' options"}
"""Maps a library's name to its key in `LIBRARIES`, if we detect changes to its options by patching
private functions.

Another version of the library may lack those functions, and a change would then go unnoticed. These
settings are therefore also read whenever a function is sent to the workers.
"""
