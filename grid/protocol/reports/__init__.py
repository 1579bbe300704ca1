"""The reports that machines give about themselves, for commands to show.

- `usage.py` defines the ledger of the work that a machine has done for each owner.
"""
