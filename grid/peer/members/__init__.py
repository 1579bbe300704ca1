"""Membership while a peer runs: invites, renewal, revocation, recovery keys (docs/members.md).

Start with `members.py`, which builds the parts. The rules are in `dht/core/roster.py`.
"""
