"""Messages arrive once and in order, whatever a hub does with them."""

from __future__ import annotations

import random
from collections import deque

import pytest
from msgspec.structs import replace

from grid.protocol import detour
from grid.protocol.detour import Detour
from grid.protocol.errors import RefusedError
from grid.protocol.messages import LETTER_BYTES_MAX, LETTERS_MAX, Beat, Bundle, encode
from grid.transport.limits import MESSAGE_BYTES_MAX

A, B, HUB = b"a" * 20, b"b" * 20, b"h" * 20
KEY = bytes(32)
NONCE = bytes(detour.NONCE_BYTES)


@pytest.mark.parametrize("seed", range(20))
def test_a_hub_drops_repeats_and_reorders_letters(seed, monkeypatch):
    monkeypatch.setattr(detour, "EARLY_MAX", 4)
    rng = random.Random(seed)
    sender, receiver = Detour(1, KEY, is_leader=False), Detour(1, KEY, is_leader=True)
    sent, handled, at_hub, on_wire = [], [], [], deque()
    for _ in range(300):
        step = rng.choice(["hub", "hub", "direct", "pass on", "pass on", "arrive", "receipt"])
        if step in ("hub", "direct"):
            sent.append(Beat(b"job", len(sent)))
            size = rng.choice([100, 100, 100, 100, 10_000])
            if step == "hub" and sender.admits(size):
                at_hub.append(sender.by_hub(sent[-1:], size, HUB, 0.0))
            else:
                on_wire += sender.directly(sent[-1:], size, HUB)
        elif step == "pass on" and at_hub:
            handled += receiver.take(rng.choice(at_hub[-5:]), is_direct=False)
        elif step == "arrive" and on_wire:
            handled += receiver.take(on_wire.popleft(), is_direct=True)
        elif step == "receipt":
            sender.take(receiver.by_hub([], 0, HUB, 0.0), is_direct=False)
    for numbered in (*on_wire, *sender.directly([], 0, b"")):
        handled += receiver.take(numbered, is_direct=True)
    assert handled == sent


def test_messages_flow_again_after_a_queue_was_discarded():
    sender, receiver = Detour(1, KEY, is_leader=False), Detour(1, KEY, is_leader=True)
    sender.directly([Beat(b"job", 1)], 10, b"")
    (second,) = sender.directly([Beat(b"job", 2)], 10, b"")
    assert receiver.take(second, is_direct=True) == [Beat(b"job", 2)]


def test_a_hub_can_neither_change_a_letter_nor_return_it_to_its_sender():
    end = Detour(1, KEY, is_leader=False)
    numbered = end.by_hub([Beat(b"secret", 1)], 10, HUB, 0.0)
    letter = end.encrypt(A, B, numbered, NONCE)
    assert b"secret" not in letter.sealed
    assert end.open(letter) == numbered
    for bad in (
        replace(letter, sender=B, to=A),
        replace(letter, sealed=letter.sealed[:-1]),
        replace(letter, sealed=b""),
    ):
        with pytest.raises(RefusedError):
            end.open(bad)


def test_a_full_bundle_of_the_largest_letters_fits_into_a_frame():
    end, message = Detour(1 << 62, KEY, is_leader=False), Beat(bytes(7_900), 1)
    message = Beat(bytes(7_900 + detour.UNACKNOWLEDGED_BYTES_MAX - len(encode(message))), 1)
    end.sent = end.received = 1 << 61
    letter = end.encrypt(A, B, end.by_hub([message], 0, HUB, 0.0), NONCE)
    assert len(letter.sealed) <= LETTER_BYTES_MAX
    assert len(encode(Bundle((letter,) * LETTERS_MAX))) <= MESSAGE_BYTES_MAX
