"""Keeps the totals that `grid usage` shows: the work that each owner has given and used.

Each machine counts the tasks that it runs itself, in a ledger (`grid.protocol.reports.usage`). The
numbers are for people to read. Nothing verifies them, and no decision of the grid depends on them.

- `ledger_store.py` keeps this machine's ledger, and copies of the others' ledgers. Start here.
- `exchange.py` exchanges ledgers with other machines, and adds them up for the command.
"""
