"""Tests the conversion of the peer's answers."""

import contextlib
import signal

import pytest

from grid.ipc.control_client import typed


def test_ctrl_c_is_not_lost_while_an_answer_is_converted(monkeypatch):
    def convert(value, kind):
        # This is what msgspec does if Ctrl-C arrives while it looks for an attribute of a type.
        with contextlib.suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr("msgspec.convert", convert)
    with pytest.raises(KeyboardInterrupt):
        typed(int, 1)
    assert signal.SIGINT not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
