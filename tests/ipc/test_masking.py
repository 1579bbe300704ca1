"""Tests the masking of secrets in whole texts and in streams."""

from __future__ import annotations

import json
from urllib.parse import quote, quote_plus

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grid.ipc.masking import MaskedStream, forms_of, masked, secret_forms

SECRET = "made up/swörd'fish\\"


def test_only_long_values_with_a_secrets_name_are_masked() -> None:
    env = {"HF_TOKEN": "12345678", "KEY": "abcdefg", "MAX_TOKENS": "99999999", "PAT": "not given"}
    forms = secret_forms(env, ["HF_TOKEN", "KEY", "MAX_TOKENS"])
    assert masked(" ".join(env.values()), forms) == "*** abcdefg 99999999 not given"


@pytest.mark.parametrize("spell", [str, repr, json.dumps, quote, quote_plus])
def test_quoted_secret_is_masked(spell) -> None:
    assert masked(spell(SECRET), forms_of([SECRET])).strip("'\"") == "***"


@given(st.lists(st.sampled_from([SECRET, SECRET[:9], "madeupmade", "up", "\n"])), st.data())
def test_stream_is_the_same_however_it_is_divided(parts: list[str], data: st.DataObject) -> None:
    forms = forms_of([SECRET, "madeupmade"])
    text = " ".join(parts)
    raw = text.encode()
    cuts = sorted(data.draw(st.lists(st.integers(0, len(raw)))))
    stream = MaskedStream(forms)
    pieces = [stream.feed(raw[lo:hi]) for lo, hi in zip([0, *cuts], [*cuts, None], strict=True)]
    expected = text.replace(SECRET, "***").replace("madeupmade", "***")
    assert b"".join(pieces) + stream.feed(b"", releases=True) == expected.encode()


def test_rest_of_a_secret_is_masked_after_its_beginning_was_released() -> None:
    stream = MaskedStream(["swordfish"])
    assert stream.feed(b"a sw") == b"a "
    assert stream.feed(b"", releases=True) == b"sw"
    assert stream.feed(b"ordfish!") == b"***!"


def test_secret_that_overlaps_itself_is_not_held_without_end() -> None:
    stream = MaskedStream(["00000000"])
    shown = b"".join(stream.feed(b"0" * 5) for _ in range(100))
    assert len(stream.undecided) <= 16
    assert set(shown + stream.feed(b"", releases=True)) == set(b"*")
