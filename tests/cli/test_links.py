"""Tests how `grid status` and `grid join` show links, on terminals of any width."""

from __future__ import annotations

import pytest

from cli.display.console import console
from cli.display.overview import overview, plain_machines
from cli.display.ready import announce
from cli.display.text import Line
from grid.ipc.answers.status import Ready
from tests.cli.test_terminal import machine, status_of

WHY = "neither machine can dial the other, and vm does not relay"
PEERS = [
    machine(1, name="vm", link="direct"),
    machine(2, name="lap", link="relayed", relay="01", relay_name="vm"),
    machine(3, name="pi", link="unreachable", state="silent", unreachable_because=WHY),
]


def texts(lines: list[Line]) -> list[str]:
    return ["".join(text for text, _ in line) for line in lines]


@pytest.mark.parametrize("width", [45, 80, 120])
def test_terminal_names_the_relay_and_says_why_a_machine_is_unreachable(width: int) -> None:
    lines = texts(overview(status_of(peers=PEERS), width, 24))
    rows = {line.split()[0]: line for line in lines if line}
    assert lines[0].startswith("2 machines   1 unreachable")
    assert "relayed through vm" in rows["lap"]
    assert rows["pi"].count("unreachable") == 1
    assert ("direct" in rows["vm"]) == (width > 45)
    assert f"can't reach pi: {WHY}" in " ".join(" ".join(lines).split())
    assert max(map(len, lines)) <= width


def test_unreachable_machine_stands_out_in_a_large_grid() -> None:
    peers = [*(machine(number, link="direct") for number in range(4, 99)), PEERS[2]]
    lines = texts(overview(status_of(peers=peers), 80, 24))
    assert any(line.split()[:1] == ["pi"] and "unreachable" in line for line in lines)


def test_plain_table_has_one_word_for_the_link() -> None:
    rows = [
        [text.strip() for text, _ in line[-2:]] for line in plain_machines(status_of(peers=PEERS))
    ]
    assert rows[1:] == [["direct", ""], ["relayed", "relayed through vm"], ["unreachable", WHY]]


def test_machine_that_is_alone_says_so(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "json", False)
    warning = "this machine reaches no other member of its grid: no member answers"
    status = status_of(peers=[machine(1)], alone="no member answers")
    assert warning in texts(overview(status, 80, 8))
    announce(Ready(event="ready", peer="01", address="10.0.0.1:4743", alone="no member answers"))
    assert warning in capfd.readouterr().err
