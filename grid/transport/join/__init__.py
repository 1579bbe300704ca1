"""Exchanges an invite for a certificate, over a TCP connection in either direction.

Normally the new machine dials a member at one of the invite's addresses. If it can reach none, for
example because the inviter is behind a home router, it waits, and the inviter dials it instead.
Only the direction of the TCP connection is reversed. The new machine still initiates the handshake,
so it checks the grid before it reveals anything, and it still proves that it has the invite.

- `applicant.py` is the new machine's side of `grid join`. Start with it.
- `waiting.py` adds the other direction, for `grid join --wait`.
- `admitting.py` is the member's side of that direction, for `grid admit`.
- `failures.py` explains to the user why no address worked.
"""
