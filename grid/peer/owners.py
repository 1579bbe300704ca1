"""The labels by which all commands, errors and `grid ui` call the grid's owners.

An *owner* is a person with one or more machines in the grid. A machine's certificate names its
owner by the id of that person's first machine. The label is the name of the user who runs the peer
there, such as "ada", even for a laptop on which she has another user name. If several owners have
the same user name, the start of the id is added: "ada/3f2a9c01".

Machines report their own users, so a label is only for display and never decides anything.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.peer.home import read_json

OWNERS_MAX: Final = 512
USER_CHARS_MAX: Final = 32
"""The longest user name that Linux allows. With `OWNERS_MAX`, it bounds the file's size."""


class Owners:
    """The user names of the owners that this peer has heard of."""

    def __init__(self, path: Path | None = None) -> None:
        """Load the names from `path`. They are kept there for the times when a machine is off."""
        self._path = path
        saved = read_json(path) if path else {}
        self.users = {owner: str(name) for owner, name in saved.items()}

    def label(self, owner: str, account: str, machine: str = "") -> str:
        """Return the label of the owner with this id, and remember the owner's user name.

        `account` is the "user@host" of one of the owner's machines or jobs, or "". If `machine` is
        the id of the owner's first machine, its user replaces any that was known.
        """
        name = account.partition("@")[0][:USER_CHARS_MAX]
        saved_name = self.users.get(owner)
        # Only the owner's first machine may replace a saved name. Any may supply a missing one.
        may_save = (machine == owner) if saved_name else (len(self.users) < OWNERS_MAX)
        is_full_id = len(owner) == 40
        if name and name != saved_name and may_save and is_full_id:
            self.users[owner] = name
            # The file is only a cache, so it isn't worth a wait for the disk.
            with suppress(OSError):
                if self._path:
                    self._path.touch(0o600)
                    self._path.write_text(json.dumps(self.users), "ascii")
        name = self.users.get(owner, name)
        is_shared = any(user == name and other != owner for other, user in self.users.items())
        return f"{name}/{owner[:8]}" if is_shared else name or owner[:8]
