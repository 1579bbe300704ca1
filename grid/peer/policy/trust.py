"""The list of machines that this peer trusts, which the user edits with `grid trust`.

A machine without a sandbox runs jobs with all of its user's rights, so it accepts only the jobs of
trusted machines. The list holds machine ids and the two groups "all" (every member) and "owner"
(the machines of the same person). From the list, this module derives the `Policy` that the peer
announces to others.

- A name or an id prefix is resolved once, when the user types it. Only the full id is used
  afterwards.
- A machine's certificate names its owner, but an admin can sign a certificate with any owner in it.
  The certificate alone does not justify trust. Machines of the same owner are therefore not trusted
  by default. They are trusted once this machine has made or used an invite with `--same-owner`.
- The list applies to one grid. If its file is damaged, no machine is trusted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from dht.core.membership import Membership
from grid.ipc.answers.machines import Check, Trust, Trusted
from grid.ipc.control_client import ControlError
from grid.protocol.policy import ALLOW_NETWORK, ID_CHARS, TRUSTED_MAX, Policy
from grid.replication import aside
from grid.storage.disk import write_file
from grid.worker.sandbox.probe import Probe

ALL: Final = "all"
OWNER: Final = "owner"
GROUPS: Final = {ALL: "all members", OWNER: "the machines that share its owner"}
PREFIX_CHARS_MIN: Final = 4
"""The minimum length of an id prefix. A shorter word is more likely to be a mistyped name."""
_ID: Final = re.compile(r"[0-9a-f]{40}")


class TrustList:
    """The saved trust list of one peer. `names` maps each trusted id or group to its name."""

    def __init__(
        self,
        path: Path,
        membership: Membership,
        sandbox: Probe,
        network: bool,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Load the list from `path`.

        `sandbox` says whether this machine can sandbox jobs, and `network` whether it allows them
        to use the network.
        """
        self._on_change = on_change
        self.was_changed = False
        self._path = path
        self._grid = membership.grid.hex()
        self._sandbox = sandbox
        self._network = network
        # The owner's id differs from this machine's if it joined with `--same-owner`.
        initial = {OWNER: GROUPS[OWNER]} if membership.owner != membership.identity.id else {}
        existed = path.exists()
        saved = aside.read(
            path.parent,
            path,
            lambda data: msgspec.json.decode(data, type=dict[str, dict[str, str]]),
        )
        if saved is None and existed:
            # The file was damaged, so save an empty list. If there were no file, the next start
            # would trust the defaults in `initial`, which the user may have removed on purpose.
            saved = {self._grid: {}}
            write_file(path, json.dumps(saved).encode())
        self._set((saved or {}).get(self._grid, initial))

    def _set(self, names: dict[str, str]) -> None:
        self.names = names
        peers = tuple(map(bytes.fromhex, filter(_ID.fullmatch, names)))
        # `why` is the reason why there is no sandbox, so an empty one means that there is one.
        self.policy = Policy(
            not self._sandbox.why, self._network, ALL in names, OWNER in names, peers
        )

    async def add(
        self, words: Sequence[str], members: Callable[[], Awaitable[Mapping[str, str]]]
    ) -> None:
        """Trust the machines and groups that `words` name. On a ControlError, none is added.

        `members` returns the names of the grid's machines, keyed by id.
        """
        names_by_id = {**self.names, **await members()} if set(words) - set(GROUPS) else {}
        keys = [
            word if _ID.fullmatch(word) else _find(word, names_by_id, "grid status")
            for word in words
        ]
        self._save(
            self.names | {key: GROUPS.get(key) or names_by_id.get(key) or key[:8] for key in keys}
        )

    def add_owner(self) -> None:
        """Trust the machines that have the same owner as this one. Raises ControlError."""
        self._save(self.names | {OWNER: GROUPS[OWNER]})

    def remove(self, words: Sequence[str]) -> None:
        """Stop trusting the machines and groups in `words`. Raises ControlError.

        The word "all" empties the list.
        """
        if ALL in self.names and ALL not in words:
            raise ControlError(
                "trusts-all", "this machine trusts all members", "first type: grid trust --drop all"
            )
        dropped_keys = [_find(word, self.names, "grid trust") for word in words]
        self._save(
            {
                key: name
                for key, name in self.names.items()
                if key not in dropped_keys and ALL not in dropped_keys
            }
        )

    def _save(self, names: dict[str, str]) -> None:
        if len(names) > TRUSTED_MAX:
            raise ControlError(
                "too-many",
                f"at most {TRUSTED_MAX} machines can be trusted one by one",
                "remove some with: grid trust --drop NAME, or trust every member: grid trust all",
            )
        if names == self.names:
            return
        try:
            write_file(self._path, json.dumps({self._grid: names}).encode())
        except OSError as error:
            raise ControlError(
                "disk",
                f"can't write {self._path}: {error.strerror}",
                "make room on that disk or correct the permissions, and run this again",
            ) from None
        self._set(names)
        self.was_changed = True
        self._on_change()

    @property
    def whose(self) -> str:
        """A phrase for messages that says whose jobs this machine trusts."""
        if ALL in self.names:
            return "the jobs of all members"
        if self.names:
            return f"only its own jobs and those of {', '.join(self.names.values())}"
        return "only its own jobs"

    @property
    def warning(self) -> str:
        """The warning for a machine that has no sandbox, or "" if it has one."""
        why = self._sandbox.why
        return (
            why
            and f"no sandbox ({why}): this machine runs {self.whose}, with all your user's rights"
        )

    def checks(self, shares: Sequence[str]) -> list[Check]:
        """Return the lines of `grid doctor` about what jobs may do here."""
        sandbox = Check("sandbox", ok=True, text=f"jobs run in bubblewrap ({self._sandbox.bwrap})")
        if shares:
            sandbox.text += f" and can see these shared paths: {', '.join(shares)}"
        if self.warning:
            hint = f"{self._sandbox.hint}; or: grid trust PEER"
            sandbox = Check("sandbox", None, self.warning, hint)
        network = (
            "may use it" if self._network else f"don't run here (to allow them: {ALLOW_NETWORK})"
        )
        return [sandbox, Check("network", ok=True, text=f"jobs that ask for the network {network}")]

    def describe(self) -> Trust:
        """Return the answer for `grid trust`."""
        trusted = [Trusted(key, name) for key, name in self.names.items()]
        return Trust(self.policy.sandbox, trusted, self.warning)


def _find(word: str, names: Mapping[str, str], listing: str) -> str:
    """Return the id or group that `word` stands for. Raises ControlError if the word matches no
    machine or several.

    `listing` is the command that the error suggests for seeing the names.
    """
    if word in GROUPS:
        return word
    # A word that looks like an id never matches a name. Otherwise a machine could gain trust by
    # naming itself after the id of a machine that is offline.
    is_id = re.fullmatch(r"[0-9a-f]{8,}", word)
    matches = [
        key
        for key, name in names.items()
        if (name == word and not is_id) or (len(word) >= PREFIX_CHARS_MIN and key.startswith(word))
    ]
    if not matches:
        raise ControlError(
            "unknown-peer", f"no machine {word!r} is listed", f"see names and ids with: {listing}"
        )
    if len(matches) > 1:
        ids = ", ".join(key[:ID_CHARS] for key in sorted(matches))
        raise ControlError(
            "ambiguous-peer",
            f"{len(matches)} machines match {word!r}",
            f"give the id of one of them: {ids}",
        )
    return matches[0]
