"""Exponential backoff."""

from dht.core.backoff import Backoff


def test_pauses_double_up_to_the_limit():
    backoff = Backoff(0.5, 3.0)
    assert [backoff.take() for _ in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]


def test_reset_starts_again_from_the_first_pause():
    backoff = Backoff(0.5, 3.0)
    backoff.take()
    assert backoff.pause_s == 1.0
    backoff.reset()
    assert [backoff.take(), backoff.take()] == [0.5, 1.0]
