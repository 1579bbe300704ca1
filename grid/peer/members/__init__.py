"""Manages this machine's membership in a grid, and what it knows about the other members.

A member holds a chain of certificates that leads back to the grid's root key. The *roster* is the
set of signed statements that admit, extend and revoke members, and every peer has a full copy.
`dht/core/roster.py` has the roster's rules, and docs/operate/members.md explains them for users.

- `membership.py` joins or founds a grid before the peer starts, and stores the result.
- `members.py` builds this package's objects for the running peer, and acts on revocations. Read it
  first.
- `sync.py` keeps the roster the same on all peers.
- `admission.py` makes invites, and admits the machines that present them.
- `short_codes.py` offers a code of a few words, which a new machine exchanges for an invite.
- `invite_addresses.py` chooses the addresses that an invite carries.
- `newcomers.py` dials machines that wait to join, for `grid admit`.
- `renewal.py` keeps this machine's certificate valid.
- `recovery.py` exports and imports recovery keys.
- `commands.py` handles the user's commands to invite, revoke and export keys.
- `directory.py` remembers the machines' names, even while they are offline. `names.py` looks them
  up for messages to the user.
- `profile.py` describes this peer to other peers.
- `inventory.py` finds out each machine's resources and the jobs that use them, with the help of
  `polling.py`.
- `releases.py` finds the peers that need a newer release.
- `presence.py` reports to the user when machines and jobs come and go.
"""
