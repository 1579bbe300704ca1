"""Tests which control characters reach a terminal from a job's output, or a log from other
peers.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pty
import subprocess
from pathlib import Path
from typing import Any

import pytest

from cli.display.peer_log import ENTRY_CHARS_MAX, WARNINGS, LogHandler
from cli.display.terminal import Filter, Screen
from tests.e2e.grids import Grid, Peer
from tests.program import PROGRAM
from tests.security.fuzz.parsers import HARMFUL, HARMLESS

EVIL = "\x1b]52;c;ZXZpbA==\x07\x1b[2J\x9b6n\u202e\x1b[31mred"


def shown(data: bytes) -> str:
    stream = Filter(Screen())
    whole = Filter(Screen()).feed(data)
    assert b"".join(stream.feed(bytes([byte])) for byte in data) == whole
    return whole.decode()


@pytest.mark.parametrize(
    "text",
    [
        "\x1b[1;38;2;1;2;3mred\x1b[0m\tü 日本 שלום 👩\u200d🔬\r\n",
        "\r 10%|█  |\n\r inner\x1b[A\r 20%|██ |\b",  # tqdm
        "\x1b[?25lone\ntwo\r\x1b[2K\x1b[1A\x1b[2Kone\x1b[?25h",  # rich
    ],
)
def test_colours_and_progress_bars_pass(text: str) -> None:
    assert shown(text.encode()) == text


@pytest.mark.parametrize(
    ("data", "left"),
    [
        (b"\x1b]52;c;ZXZpbA==\x07\x1b]0;title\x1b\\\x1bP$qm\x1b\\\x1b_G\x1b\\a", "a"),
        (b"\x1b]8;;http://evil\x1b\\link\x1b]8;;\x1b\\", "link"),
        (b"\x1b[6n\x1b[21t\x1b[c\x1bZ\x1b[?4m\x1b[>4;2m\x05", "�"),
        (b"\x1bc\x1b[2J\x1b[3J\x1b[H\x1b[?1049h\x1b(0\x1bM\x0e", "�"),
        (b"\x1b[A\x1b[0Aown\n\x1b[9A", "own\n\x1b[1A"),
        ("\x9b2J\u202e\u2066".encode() + b"\x9d", "�2J���"),
        (b"\x1b\x1b[2J[2J", "�[2J"),
        (b"\x1b]never ended\nnext", "never ended\nnext"),
    ],
)
def test_all_else_is_taken_out_wherever_the_stream_is_cut(data: bytes, left: str) -> None:
    assert shown(data) == left


def test_cells_of_a_table_have_not_even_colours() -> None:
    assert Filter(Screen()).feed(b"a\x1b[8m,b\rc\b\n", plain=True).decode() == "a�[8m,b�c�\n"


def on_a_terminal(peer: Peer, *words: str) -> str:
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [*PROGRAM, *words], stdout=theirs, stderr=theirs, env=peer.environment(), cwd=peer.folder
    ):
        os.close(theirs)
        data = b""
        with open(ours, "rb", buffering=0) as terminal, contextlib.suppress(OSError):
            while more := terminal.read(1 << 16):
                data += more
    return data.decode()


@pytest.mark.slow
def test_a_job_can_not_drive_the_terminal_and_a_pipe_gets_every_byte(tmp_path: Path) -> None:
    with Grid(tmp_path) as grid:
        peer = grid.found()
        script = f"import grid\nE = {EVIL!a}\nlist(grid.map(print, [E]))\nopen(E, 'w').close()\nraise ValueError(E)"
        assert (
            peer.job(script, "--name", EVIL).out == peer("logs", "--task", "0:0").out == f"{EVIL}\n"
        )
        for words in (["logs", "--task", "0:0"], ["logs"], ["result"]):
            text = on_a_terminal(peer, *words)
            assert "\x1b[0m" in text.rpartition("\x1b[31mred")[2]
            assert "\x1b[31mred" in text
            assert not HARMFUL.search(HARMLESS.sub("", text))
        assert not HARMFUL.search(peer("jobs").out + peer("show").out + peer.log.read_text())


def test_a_flood_of_log_entries_is_counted_and_hides_no_other() -> None:
    entries: list[Any] = []
    now_s = 0.0
    handler = LogHandler(lambda event: entries.append(event["text"]), lambda: now_s)

    def log(line: int, text: str) -> None:
        handler.emit(logging.LogRecord("grid", logging.ERROR, "file.py", line, text, (), None))

    for _ in range(WARNINGS[1] + 500):
        log(1, "x" * 100_000)
    log(2, "the disk is full")
    now_s = 61.0
    log(1, "again")
    assert entries[WARNINGS[1] :] == [
        "error: the disk is full",
        "error: (after 500 more like it) again",
    ]
    assert len(entries[0]) < ENTRY_CHARS_MAX + 20
