"""Tests jobs whose locale is missing on a machine, or knows only ASCII."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

UNSET = {"LANG": "", "LC_ALL": "", "LC_CTYPE": "", "PYTHONCOERCECLOCALE": "0"}
COUNT = """
import locale, os, subprocess
import grid
def count():
    locale.setlocale(locale.LC_ALL, "")
    return int(subprocess.check_output(["wc", "-m"], input="Zoë".encode()))
print(count(), grid.submit(count).result(), os.environ["LC_TERMINAL"])
"""


@pytest.mark.parametrize(
    ("variables", "count"),
    [
        ({"LANG": "xx_XX.UTF-8"}, 3),
        ({"LC_ALL": "xx_XX.utf8@euro"}, 3),
        ({"LANG": "C.UTF-8", "LC_PAPER": "xx_XX.UTF-8"}, 3),
        ({"LANG": "xx_XX.ISO-8859-1"}, 4),
    ],
)
def test_missing_locale_keeps_its_encoding(three, variables, count):
    peer = three[0]
    done = peer("submit", peer.script(COUNT), **UNSET | variables, LC_TERMINAL="iTerm2")
    assert done.out == f"{count} {count} iTerm2\n"
    assert "the locale xx_XX" in done.err
    assert "sorting and numbers may differ" in done.err


@pytest.mark.parametrize("option", [["--each-line"], ["--no-header", "--each-row"]])
def test_list_with_other_letters_and_cr_in_an_ascii_locale(three, option):
    peer = three[0]
    peer.script("1\n", "Zoë")
    peer.script("2\n", "語")
    items = peer.script("Zoë\r語\r", "list")
    done = peer("submit", *option, items, "--", "cat", "{}", LC_ALL="C", PYTHONUTF8="0")
    assert done.out == "1\n2\n"
