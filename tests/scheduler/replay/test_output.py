"""Tests the output of a replay, which is a second run of a script after a failure.

Repeated output must not be shown twice, and output that was already shown must never change.
"""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from grid.scheduler.replay.output import ReplayedOutput


def replay(shown: bytes, written: list[bytes], known: bytes | None = None) -> tuple[bytes, bool]:
    """Return all output that the user sees, and whether the replay's output differed."""
    here = shown if known is None else known
    stream = ReplayedOutput(len(shown), lambda at, size: here[at : at + size])
    new = b"".join(stream.feed(part) for part in written)
    stream.end()
    return shown + new, stream.differs


def test_same_output_goes_on_where_it_was() -> None:
    assert replay(b"one\ntw", [b"on", b"e\nt", b"wo\nthree\n"]) == (b"one\ntwo\nthree\n", False)


def test_nothing_was_shown_before() -> None:
    assert replay(b"", [b"a", b"b\n"]) == (b"ab\n", False)


def test_replay_ends_where_the_shown_part_ended() -> None:
    assert replay(b"one\n", [b"one\n"]) == (b"one\n", False)


def test_only_the_line_that_differs_is_shown_again() -> None:
    assert replay(b"on desk\none\ntw", [b"on ", b"lab\none\ntwo\n"]) == (
        b"on desk\none\ntw\non lab\ntwo\n",
        True,
    )


def test_line_with_another_timestamp_is_not_shown_again() -> None:
    parts = [b"at 1", b"3:37", b"\none\ntwo\n"]
    assert replay(b"at 12:00\none\ntw", parts) == (b"at 12:00\none\ntwo\n", True)


def test_line_after_a_shorter_line_is_not_lost() -> None:
    assert replay(b"took 10 s\n", [b"took  9 s\n42\n"]) == (b"took 10 s\n42\n", True)
    assert replay(b"took 10 s\n", [b"took 9 s\n42\n"]) == (b"took 10 s\n42\n", True)


def test_result_is_not_lost_if_fewer_lines_precede_it() -> None:
    assert replay(b"downloading\nunpacking\n", [b"42"]) == (b"downloading\nunpacking\n42", True)


def test_error_after_a_shorter_progress_bar_is_not_lost() -> None:
    shown = b"\r1 %\r2 %\r3 %\r4 %"
    assert replay(shown, [b"\r1 %", b"\r9 %\n", b"oops\n"])[0] == shown + b"\n\r1 %\r9 %\noops\n"


def test_missing_bytes_hide_nothing_once_the_output_has_differed() -> None:
    assert replay(b"a\nb\n", [b"x\ny\n"], known=b"a\n") == (b"a\nb\nx\ny\n", True)


LINES = st.lists(st.sampled_from([b"a", b"b\n", b"\n", b"cc"]), max_size=20)


@given(LINES, LINES)
def test_no_line_of_the_replay_is_lost(shown: list[bytes], parts: list[bytes]) -> None:
    result, _ = replay(b"".join(shown), [*parts, b"\n"])
    assert Counter(b"".join([*parts, b"\n"]).splitlines()) <= Counter(result.splitlines())


def test_shorter_output_differs_and_changes_nothing() -> None:
    assert replay(b"one\ntwo\n", [b"one\n"]) == (b"one\ntwo\n", True)


def test_bytes_that_are_missing_here_are_not_compared() -> None:
    assert replay(b"one\ntwo\n", [b"one\nTWO\nthree\n"], known=b"one\n") == (
        b"one\ntwo\nthree\n",
        False,
    )


@given(st.binary(max_size=60), st.lists(st.binary(max_size=12), max_size=12))
def test_what_was_shown_never_changes(shown: bytes, parts: list[bytes]) -> None:
    result, differs = replay(shown, parts)
    written = b"".join(parts)
    assert result.startswith(shown)
    assert differs == (not written.startswith(shown))
    if not differs:
        assert result == written


@given(LINES, LINES, st.integers(1, 7))
def test_how_the_bytes_arrive_does_not_matter(
    earlier: list[bytes], parts: list[bytes], step: int
) -> None:
    shown, written = b"".join(earlier), b"".join(parts)
    steps = [written[at : at + step] for at in range(0, len(written), step)]
    assert replay(shown, steps) == replay(shown, [written])


def test_checkpoint_position_leaves_out_only_the_notices_before_it() -> None:
    shown = b"one\n[!]two\n[later]three\n"
    stream = ReplayedOutput(len(shown), lambda at, size: shown[at : at + size], [(4, 7), (11, 18)])
    stream.skip_to(len(b"one\n[!]two\n"))
    assert stream.feed(b"three\nfour\n") == b"four\n"
    assert not stream.differs
