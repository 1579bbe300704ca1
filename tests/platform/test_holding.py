"""A thread that may be inside `open` is told from others by the kernel's files."""

import pytest

from grid.platform import holding


@pytest.mark.parametrize(
    ("state", "call", "user_ticks", "is_past"),
    [
        ("S", "45 0x3", 0, True),
        ("D", "74 0x3", 0, True),
        ("D", "257 0xffffff9c", 0, False),
        ("D", "", 0, False),
        ("R", "running", 1, False),
        ("R", "running", 2, True),
    ],
)
def test_thread_is_past_its_open_once_it_waits_elsewhere_or_computes(
    monkeypatch, state, call, user_ticks, is_past
):
    times = [50]

    def read(path):
        if path.endswith("/syscall"):
            return call.encode()
        ticks = times.pop() if times else 50 + user_ticks
        return f"7 (a) R b) {state} 1 7 7 0 -1 0 0 0 0 0 {ticks} 900".encode()

    monkeypatch.setattr(holding, "read_kernel_file", read)
    monkeypatch.setattr(holding, "_descendants", lambda pid: [7])
    monkeypatch.setattr(holding, "_entries", lambda folder: ["7"])
    monkeypatch.setattr(holding, "_FILE_CALLS", (b"257 ",))
    monkeypatch.setattr(holding, "OPEN_S", 0.0)
    assert holding.await_opens() == is_past
