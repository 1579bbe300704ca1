"""Removes the guards' variables from a new interpreter, and loads the guards if it can run them.

`../children.py` has put this folder first on PYTHONPATH, and has set GRID_GUARDS. A shell may have
added to PYTHONPATH since, and may have started any Python. This file must therefore run on every
version from 2.7 on, and imports nothing that a module of the program could replace.
"""

import os
import sys


def _restore_path(earlier_state):
    # type: (str) -> None
    """Take this folder out of the import path. PYTHONPATH was "unset", "empty" or "filled"."""
    folder = os.path.dirname(__file__)
    entries = os.environ.pop("PYTHONPATH", "").split(":")
    if earlier_state == "filled":
        entries = [entry for entry in entries if entry != folder]
    # At home, PYTHONPATH=src:$PYTHONPATH leaves an empty entry, which means the working folder.
    elif len(entries) > 1 and os.getcwd() not in sys.path:
        sys.path.insert(sys.path.index(folder), os.getcwd())
    sys.path.remove(folder)
    if entries != [folder] or earlier_state != "unset":
        os.environ["PYTHONPATH"] = ":".join(entries).replace(folder, "")


def _start():
    # type: () -> None
    earlier_state, suffix, orders = os.environ.pop("GRID_GUARDS", "filled - -").split()
    # The guards use a compiled package, and could not carry out a lazy import later.
    suffixes = getattr(sys.modules.get("_imp"), "extension_suffixes", lambda: ())()
    can_be_guarded = suffix in suffixes and "PYTHON_LAZY_IMPORTS" not in os.environ
    if can_be_guarded:
        __import__("_peergrid_guards")
    _restore_path(earlier_state)
    if can_be_guarded:
        sys.modules.pop("_peergrid_guards").install(orders)


try:
    _start()
finally:
    # Let Python import the module that this one has hidden. It ignores the error if there is none.
    del sys.modules["sitecustomize"]
    import sitecustomize  # type: ignore[import-not-found]  # noqa: F401
