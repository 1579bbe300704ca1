"""Pickles the changes that a script has made to its own modules. Start with `updates.py`.

- `updates.py` turns the changes into diffs and copies, which `diffs.py` pickles.
- `addresses.py` gives each of a module's objects a name that is the same in every process.
- `change_groups.py` finds the changes that must be pickled together.
- `hashed_keys.py` finds the changes that may alter a key's hash.
- `past_views.py` describes the modules as they were at the time of each import.
- `update_format.py` defines what is sent.
"""
