"""Tests the parts of `grid shell` that need no grid. See also `tests/e2e/shells`."""

import pytest

from cli.commands.shell import ports
from cli.commands.shell.keyboard import Escapes
from cli.display.jobs import state_word
from grid.ipc.answers.jobs import JobRow
from grid.ipc.control_client import ControlError


@pytest.mark.parametrize(
    ("typed", "passed", "detaches"),
    [
        (b"~.", b"", True),
        (b"ls\r~.rest", b"ls\r", True),
        (b"cd ~.\r", b"cd ~.\r", False),
        (b"~/bin/x\r", b"~/bin/x\r", False),
        (b"~~.", b"~.", False),
        (b"~\r~.", b"~\r", True),
    ],
)
def test_only_a_tilde_at_the_start_of_a_line_escapes(typed, passed, detaches):
    assert Escapes().filter(typed) == (passed, detaches)
    escapes, one_by_one = Escapes(), b""
    for byte in typed:
        data, has_detached = escapes.filter(bytes([byte]))
        one_by_one += data
        if has_detached:
            break
    assert (one_by_one, has_detached) == (passed, detaches)


@pytest.mark.parametrize("word", ["", "0", "65536", "80:0", "1:2:3", "http", "-1", "٨٠", "host:80"])
def test_a_word_that_is_no_port_is_refused(word):
    with pytest.raises(ControlError, match="is not a port"):
        ports.parse([word])


@pytest.mark.parametrize(("remarks", "word"), [(["idle"], "idle"), ([], "cancelled")])
def test_tables_tell_an_idle_shell_from_a_cancelled_one(remarks, word):
    row = JobRow(id="a", name="shell", state="cancelled", leader="", submitted_s=0, remarks=remarks)
    assert state_word(row) == word
