"""The intervals and rates of a DHT node's background work (see `dht.kademlia.upkeep`).

The defaults suit grids of up to a few hundred peers. Tests that simulate thousands of peers in one
process lower the rates.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Tuning:
    """The settings of one node. Intervals are in seconds, and rates are per second."""

    alive_for_s: float = 3.0
    """A contact (a peer in the routing table) is not pinged if it was heard from within this time.

    A contact is removed after three unanswered requests in a row. Each takes at least 0.7 s to time
    out. With the defaults, a dead peer is removed after 5 to 9 s. The wait for its next ping takes
    about 3 s, the three timeouts take at least 2.1 s, and one pause of `second_miss_after_s` takes
    0.8 s. The total varies, because pings are rate-limited and are sent at slightly random times.
    """
    pings_per_s: float = 7.0
    """The ping rate of a node with up to 20 contacts. Each contact is then pinged about every 3 s,
    which costs 0.5 % of a core.
    """
    pings_per_s_large: float = 2.0
    """The ping rate of a node with more than 20 contacts. The contacts that have been silent
    longest are pinged first.
    """
    second_miss_after_s: float = 0.8
    """The pause before a contact that failed to answer a request is tried again. The pause is long
    enough to outlast a brief Wi-Fi outage.
    """
    discover_s_max: float = 30.0
    """The longest interval between searches for new neighbours. The interval doubles from 1 s."""
    refresh_s: float = 300.0
    """The interval at which inactive buckets of the routing table are refreshed."""
    bootstrap_s_max: float = 15.0
    """The longest pause between attempts to reach the known addresses, while the node has no
    contacts. The pause starts at 0.5 s and doubles.
    """
    rebootstrap_s: float = 30.0
    """The interval between attempts to reach known addresses that don't answer. These attempts let
    the parts of a split grid find each other.
    """
    replicate_s: float = 5.0
    """The interval at which a batch of stored records is copied to new neighbours that need
    them.
    """
    reoffer_s: float = 900.0
    """The interval at which a node resends its stored records. It resends a record only if the key
    is near the node's id. The record goes to all peers that should store it.
    """
    republish_s_max: float = 600.0
    """The longest interval at which a node publishes its own records again. The interval starts at
    30 s and doubles.
    """
    save_s: float = 2.0
    """The interval at which the contacts are saved if they have changed. The saved contacts take at
    most 4 KB.
    """
