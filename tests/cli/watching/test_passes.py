"""Tests the lifetime and the number of the codes, tokens and tickets of `grid ui`."""

from types import SimpleNamespace

from cli.ui import passes
from cli.ui.passes import PASSES_MAX, Passes


def test_a_secret_expires(monkeypatch):
    clock = SimpleNamespace(time=lambda: 0)
    monkeypatch.setattr(passes, "time", clock)
    codes = Passes(10)
    code = codes.issue("value")
    clock.time = lambda: 9
    assert codes.redeem(code) == "value"
    clock.time = lambda: 10
    assert codes.redeem(code) is None


def test_a_new_secret_replaces_the_oldest():
    tokens = Passes()
    issued = [tokens.issue(number) for number in range(PASSES_MAX + 1)]
    assert [tokens.redeem(each) for each in issued] == [None, *range(1, PASSES_MAX + 1)]


def test_only_the_constant_time_comparison_accepts_a_secret(monkeypatch):
    tokens = Passes()
    token = tokens.issue(value=True)
    assert tokens.redeem("\udc80") is None
    monkeypatch.setattr(passes, "hmac", SimpleNamespace(compare_digest=lambda a, b: False))
    assert tokens.redeem(token) is None
