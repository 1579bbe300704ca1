"""Tests which entries of a folder a text mentions."""

import pytest

from grid.ipc.mentions import mentioned

NAMES = {b"my", b"my run", b"my run.2", b"caf\xe9"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"saved in /t/my run.2/a.pt", [b"my run.2"]),
        (b"see '/t//my run'. And /t/my.", [b"my run", b"my"]),
        (b"/t/caf\xe9", [b"caf\xe9"]),
        (b"/t/myself /t/ /t /u/my", []),
    ],
)
def test_mention_stands_for_the_longest_name_that_ends_with_a_word(text, expected) -> None:
    assert [*mentioned(text, [b"/t"], NAMES)] == expected
