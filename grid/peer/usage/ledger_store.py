"""Keeps this machine's ledger, and its copies of other machines' ledgers, in memory and on disk.

A *ledger* records the core-seconds and GPU-seconds that one machine has spent on each owner's jobs.
The copies let `grid usage` count machines that are switched off.

This machine's ledger and the copies are in separate files, because the former is small and is saved
often. Both hold the grid's id and a list of ledgers. A machine that joins another grid thus starts
again at zero. If it takes a new identity in the same grid, its former ledger becomes a copy like
any other, and counts once.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dht.core.statements import NAME_CHARS_MAX
from grid.peer.home import Home
from grid.protocol import codec
from grid.protocol.reports import usage
from grid.protocol.reports.usage import Entry, Ledger
from grid.replication import aside
from grid.storage.disk import write_file
from grid.worker.sharing.turns import Party

COPIES_BYTES_MAX: Final = 4 << 20
"""The limit on the copies of other machines' ledgers. The least recent ones are dropped first."""
log = logging.getLogger(__name__)


class LedgerStore:
    """The ledgers that this machine has."""

    def __init__(self, home: Home, grid: bytes, blank: Ledger) -> None:
        """Load the ledgers. `blank` describes this machine and its owner, and has no entries."""
        self._home = home
        self._grid = grid
        self._blank = blank
        self.copies = {each.machine: each for each in self._load(home.usage_copies)}
        self.copies |= {each.machine: each for each in self._load(home.usage)}
        self.own = self.copies.pop(blank.machine, blank)
        self._saved = {home.usage: [self.own], home.usage_copies: []}
        """The ledgers that count as written to each file, so that `save` can skip it."""
        self._size = 0
        """An upper bound on the encoded size of the copies."""
        self._trim()

    def _load(self, path: Path) -> list[Ledger]:
        """Return a file's ledgers, or [] if it is missing, damaged or from another grid."""
        saved = aside.read(
            self._home.path, path, lambda data: codec.decode(data, tuple[bytes, list[Ledger]])
        )
        grid, ledgers = saved or (None, [])
        return ledgers if grid == self._grid else []

    def enter(
        self,
        used: Mapping[Party, tuple[float, float]],
        now_s: float,
        name_of: Callable[[Party], str],
    ) -> None:
        """Add work to this machine's ledger.

        `used` has the core-seconds and GPU-seconds of each `Party`, which is a job with its owner.
        `name_of` returns that owner's name, or "".
        """
        new = [Entry(now_s, party.owner, *amounts) for party, amounts in used.items()]
        entries = usage.merged([*self.own.entries, *new], now_s)
        # Add the names of the new work's owners, drop those that have no entry left, and keep that
        # of this machine's owner in any case.
        names = dict(self.own.names)
        names |= {party.owner: name[:NAME_CHARS_MAX] for party in used if (name := name_of(party))}
        names = {each.owner: names[each.owner] for each in entries if each.owner in names}
        names |= dict(self._blank.names)
        self.own = replace(self._blank, at_s=now_s, entries=entries, names=tuple(names.items()))

    def keep(self, ledger: Ledger) -> None:
        """Store the copy of another machine's ledger, in place of any earlier one."""
        self.copies[ledger.machine] = ledger
        self._size += len(codec.encode(ledger))
        if self._size > COPIES_BYTES_MAX:
            self._trim()

    def _trim(self) -> None:
        kept = usage.newest(self.copies.values(), COPIES_BYTES_MAX)
        self.copies = {each.machine: each for each in kept}
        self._size = len(codec.encode(kept))

    def save(self, copies: bool) -> None:
        """Write the own ledger, and the copies if asked to, unless they are saved already.

        It may run in a thread. If the disk fails, the next call tries again.
        """
        home = self._home
        files = {home.usage_copies: list(self.copies.values())} if copies else {}
        for path, ledgers in (files | {home.usage: [self.own]}).items():
            if ledgers != self._saved[path]:
                try:
                    write_file(path, codec.encode((self._grid, ledgers)))
                    self._saved[path] = ledgers
                except OSError as error:
                    log.debug("%s can't be written: %s", path, error)
