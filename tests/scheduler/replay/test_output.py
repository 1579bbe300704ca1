"""Tests the output of a replay, which is a second run of a script after a failure.

No line may be lost, repeated output should not be shown twice, and output that was already shown
must never change.
"""

import random
import tracemalloc
from collections import Counter
from collections.abc import Iterable
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grid.scheduler.replay import shown_lines
from grid.scheduler.replay.output import ReplayedOutput
from grid.scheduler.replay.shown_lines import LINE_BYTES_MAX, clock_readings

NOW = clock_readings(
    datetime.fromisoformat("2030-05-06T12:00:20Z").timestamp(), ZoneInfo("Asia/Kolkata")
)
BEAT = b"still working\n"


def stream_of(shown: bytes, notes: Iterable[tuple[int, int]] = ()) -> ReplayedOutput:
    return ReplayedOutput(len(shown), lambda at, size: shown[at : at + size], notes)


def feed(stream: ReplayedOutput, *parts: bytes) -> bytes:
    new = []
    for part in parts:
        new.append(stream.feed(part, NOW))
        while stream.is_busy:
            new.append(stream.feed(b"", NOW))
    return b"".join(new)


def replay(shown: bytes, written: list[bytes], known: bytes | None = None) -> tuple[bytes, bool]:
    """Return all output that the user sees, and whether the replay's output differed."""
    here = shown if known is None else known
    stream = ReplayedOutput(len(shown), lambda at, size: here[at : at + size])
    new = feed(stream, *written) + stream.end()
    return shown + new, stream.differs or stream.is_repeating


def added(shown: Iterable[bytes], written: Iterable[bytes]) -> bytes:
    """Return what a replay adds to the earlier output."""
    before = b"".join(shown)
    return replay(before, list(written))[0][len(before) :]


def results(lo: int, hi: int) -> list[bytes]:
    return [b"sample %d: score %d\n" % (i, i * i) for i in range(lo, hi)]


@pytest.fixture
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the window to about a hundred lines in each direction."""
    monkeypatch.setattr(shown_lines, "BLOCK_BYTES", 256)
    monkeypatch.setattr(shown_lines, "AHEAD_BYTES", 30_000)
    monkeypatch.setattr(shown_lines, "BEHIND_BYTES", 40_000)


def test_same_output_goes_on_where_it_was() -> None:
    assert replay(b"one\ntw", [b"on", b"e\nt", b"wo\nthree\n"]) == (b"one\ntwo\nthree\n", False)


def test_only_the_line_that_differs_is_shown_again() -> None:
    assert replay(b"on desk\none\ntw", [b"on ", b"lab\none\ntwo\n"]) == (
        b"on desk\none\ntw\non lab\ntwo\n",
        True,
    )


def test_shorter_output_differs_and_changes_nothing() -> None:
    assert replay(b"one\ntwo\n", [b"one\n"]) == (b"one\ntwo\n", True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("beat", [BEAT, b"still working after %d s\n"])
def test_each_result_is_shown_once_through_four_takeovers(seed: int, beat: bytes) -> None:
    chance, shown = random.Random(seed), b""
    for count in (25, 10, 40, 41, 60):
        written, rate = [], chance.choice([0, 0.05, 0.3, 0.7])
        for line in results(0, count):
            while chance.random() < rate:
                written.append(beat.replace(b"%d", b"%d" % chance.randrange(10**6)))
            written.append(line)
        shown, _ = replay(shown, written)
    assert [line for line in shown.splitlines(keepends=True) if b"still" not in line] == results(
        0, 60
    )


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"2030-05-04 09:15:59,120 INFO a", b"2030-05-06 12:00:19,007 INFO a"),
        (b"[17:01:02] a", b"[17:29:58] a"),
        (b'{"at": "2030-05-06T11:00:00.5Z", "a": 1}', b'{"at": "2030-05-06T12:00:20Z", "a": 1}'),
        (b"\x1b[32m2030-05-06 11:00:00.100\x1b[0m a", b"\x1b[32m2030-05-06 17:30:19.2\x1b[0m a"),
        (b"began 1904290000.25", b"began 1904299219.125"),
    ],
)
def test_line_with_another_reading_of_the_clock_is_not_shown_again(old: bytes, new: bytes) -> None:
    written = [new[:9], new[9:] + b"\none\ntwo\n"]
    assert replay(old + b"\none\ntw", written) == (old + b"\none\ntwo\n", True)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"sample 6: 36", b"sample 7: 49"),
        (b"took 10 s", b"took  9 s"),
        (b"11:00:00 loss 0.5", b"12:00:19 loss 0.4"),
        (b"11:00:00,125,a", b"12:00:19,126,a"),
        (b"2024-01-01 11:59:19 alarm", b"2024-01-01 12:00:19 alarm"),
        (b"best lap 00:01:23", b"best lap 00:01:21"),
        (b"wrote out_2030-05-06T11:00:00", b"wrote out_2030-05-06T12:00:19"),
        (b"wrote 11:00:00.csv", b"wrote 12:00:19.csv"),
        (b"run 1904290000", b"run 1904299219"),
    ],
)
def test_line_with_other_data_is_shown(old: bytes, new: bytes) -> None:
    assert added([old + b"\nend\n"], [new + b"\nend\n"]) == new + b"\n"


def test_identical_lines_are_counted() -> None:
    assert added([b"x\n", *[b"ok\n"] * 3], [b"y\n", *[b"ok\n"] * 5]) == b"y\nok\nok\n"
    now = b"12:00:19 ok\n"
    assert added([b"11:00:00 ok\n", b"11:00:01 ok\n"], [now] * 3) == now


def test_lines_that_the_replay_skipped_hide_no_later_ones() -> None:
    shown = [b"a\n", BEAT, BEAT, b"retrying\n", b"b\n", b"c\n"]
    later = [BEAT, b"d\n", b"retrying\n", BEAT]
    assert added(shown, [b"a\n", b"b\n", b"c\n", *later]) == b"".join(later)


def test_early_match_with_the_last_line_doubles_nothing() -> None:
    assert added([*results(0, 3), BEAT], [BEAT, b"x\n", *results(0, 3)]) == b"x\n"


def test_threads_may_print_in_another_order() -> None:
    assert added(results(0, 50), [*results(25, 50), *results(0, 25)]) == b""


def test_last_line_is_not_lost_for_lack_of_a_newline() -> None:
    assert replay(b"downloading\nunpacking\n", [b"42"]) == (b"downloading\nunpacking\n42", True)
    assert replay(b"sum 123\n", [b"sum 12"]) == (b"sum 123\nsum 12", True)


def test_error_after_a_shorter_progress_bar_is_not_lost() -> None:
    shown = b"\r1 %\r2 %\r3 %\r4 %"
    assert added([shown], [b"\r1 %", b"\r9 %\n", b"oops\n"]) == b"\n\r1 %\r9 %\noops\n"


def test_rest_of_a_flushed_line_is_never_taken_for_a_line() -> None:
    stream = stream_of(b"x\ndone\nz\n")
    assert feed(stream, b"loading ") + stream.flush() == b"loading "
    assert feed(stream, b"... ") == b"... "
    assert feed(stream, b"done\ndone\nz\n") == b"done\n"


def test_binary_output_that_differs_is_shown_in_one_piece() -> None:
    new = b"\x01\0\nsame\n\n\x02"
    assert added([b"\x09\0\nsame\n\n\x02\n"], [new[:3], new[3:]]) == new


def test_endless_line_is_not_held_back() -> None:
    line = b"y" * (LINE_BYTES_MAX + 1)
    assert feed(stream_of(b"x\n"), line) == line


def test_long_progress_bar_of_the_earlier_run_is_passed_over() -> None:
    bar = b"\r50 %" * LINE_BYTES_MAX + b"\n"
    assert added([bar, *results(0, 5)], [b"\r100 %\n", *results(0, 5)]) == b"\r100 %\n"


def test_bytes_that_are_missing_here_hide_nothing() -> None:
    result, differs = replay(b"one\ntwo\n", [b"one\nTWO\nthree\n"], known=b"one\n")
    assert (result.split(), differs) == ([b"one", b"two", b"TWO", b"three"], True)


LINES = st.lists(st.sampled_from([b"a", b"b\n", b"\n", b"cc", b"1", b"2\n", b"\r"]), max_size=20)


@pytest.mark.slow
@given(st.lists(LINES, max_size=4))
def test_no_line_of_any_run_is_lost(runs: list[list[bytes]]) -> None:
    shown = b""
    for parts in runs:
        shown, _ = replay(shown, parts)
        whole = b"".join(parts).split(b"\n")[:-1]
        assert Counter(whole) <= Counter(shown.split(b"\n"))


@pytest.mark.slow
@given(st.binary(max_size=60), st.lists(st.binary(max_size=12), max_size=12))
def test_any_difference_is_noticed(shown: bytes, parts: list[bytes]) -> None:
    assert replay(shown, parts)[1] == (not b"".join(parts).startswith(shown))


@pytest.mark.slow
@given(st.binary(max_size=60), st.lists(st.integers(0, 60), max_size=4), st.integers(1, 7))
def test_repeatable_output_is_exact(output: bytes, deaths: list[int], step: int) -> None:
    shown = b""
    for end in (*sorted(deaths), 60):
        shown, _ = replay(shown, [output[:end][at : at + step] for at in range(0, end, step)])
    assert shown == output


@pytest.mark.slow
@given(LINES, LINES, st.integers(1, 7))
def test_how_the_bytes_arrive_loses_nothing(old: list[bytes], new: list[bytes], step: int) -> None:
    written = b"".join(new) + b"\n"
    result, _ = replay(b"".join(old), [written[a : a + step] for a in range(0, len(written), step)])
    assert Counter(written.split(b"\n")[:-1]) <= Counter(result.split(b"\n"))


def test_checkpoint_position_leaves_out_only_the_notices_before_it() -> None:
    stream = stream_of(b"one\n[!]two\n[later]three\n", [(4, 7), (11, 18)])
    stream.skip_to(len(b"one\n[!]two\n"))
    assert feed(stream, b"three\nfour\n") == b"four\n"
    assert not stream.differs


def test_lines_before_a_checkpoint_hide_none_after_it() -> None:
    stream = stream_of(b"on desk\nok\nok\na\nok\n")
    assert feed(stream, b"on lab\n") == b"on lab\n"
    stream.skip_to(len(b"on desk\nok\nok\n"))
    assert feed(stream, b"resumed\na\nok\nok\n") == b"resumed\nok\n"


@pytest.mark.parametrize("shown", [b"start\n..", b"start\n..."])
def test_line_goes_on_across_a_checkpoint(shown: bytes) -> None:
    stream = stream_of(shown)
    assert feed(stream, b"start\n") == b""
    stream.skip_to(len(b"start\n.."))
    assert shown + feed(stream, b"..\n") == b"start\n....\n"


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("lines", [results(0, 2000), [b"ok\n"] * 2000], ids=["unique", "same"])
def test_window_follows_the_replay(lines: list[bytes]) -> None:
    shown = [line + BEAT * (index % 3) for index, line in enumerate(lines)]
    assert added(shown, [*lines, b"end\n"]) == b"end\n"


@pytest.mark.usefixtures("small_window")
def test_replay_is_found_again_beyond_the_window() -> None:
    again = added([*[BEAT] * 5000, *results(0, 1000)], results(0, 1000))
    assert again == b"".join(results(0, shown_lines.SEARCH_AFTER_LINES))


@pytest.mark.slow
@pytest.mark.usefixtures("small_window")
def test_memory_and_each_step_are_bounded_in_a_gigabyte() -> None:
    sizes = []

    def read(at: int, size: int) -> bytes:
        sizes.append(size)
        lines = range(at // 64, (at + size) // 64 + 1)
        return b"".join(b"%63d\n" % number for number in lines)[at % 64 :][:size]

    stream = ReplayedOutput(1 << 30, read)
    stream.feed(b"x\n")
    tracemalloc.start()
    try:
        for number in range(0, 10_000, 10):
            stream.pending += b"%63d\n" % number
            while stream.pending:
                sizes.clear()
                assert stream.feed(b"") in (b"", b"x\n")
                assert sum(sizes) <= shown_lines.BLOCK_BYTES
        assert tracemalloc.get_traced_memory()[1] < 400_000
    finally:
        tracemalloc.stop()
