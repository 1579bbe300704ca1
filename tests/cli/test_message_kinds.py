"""Tests that the way in which a message is shown follows from its fields, not from its wording."""

from datetime import datetime
from types import SimpleNamespace

import pytest
from msgspec import msgpack

from cli.commands.submit import _report_detached
from cli.display.console import console
from cli.display.overview import full_status, news_line
from cli.peer_process.join_options import checked_invite
from dht.core.invite import Invite
from grid.ipc.answers.following import Accepted
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.status import News
from grid.ipc.control_client import plain
from grid.ipc.errors import CodedError
from grid.packing.commands.slurm.directives import Directives
from grid.peer.home import parse_duration, parse_size
from grid.peer.members.inventory import add_resources
from grid.protocol.occupancy import Occupancy
from tests.e2e.grids import Grid

EXPIRED = Invite(bytes(32), bytes(32), 1, ()).encode()


@pytest.mark.parametrize(
    ("parse", "text", "message", "hint"),
    [
        (checked_invite, "hello", "this is not an invite", "copy the whole line that"),
        (checked_invite, EXPIRED[:40], "this invite is cut short", "copy the whole line"),
        (checked_invite, EXPIRED, "this invite has expired", "ask for a new one"),
        (parse_size, "a: b", "'a: b' is not a size", "write a number with a unit, such as 512M"),
        (parse_duration, "x", "'x' is not a duration", "write a number with a unit, such as 90s"),
    ],
)
def test_an_error_has_a_separate_hint(parse, text, message, hint):
    with pytest.raises(CodedError) as caught:
        parse(text)
    assert caught.value.message == message
    assert caught.value.hint.startswith(hint)


@pytest.mark.parametrize(
    ("text", "is_loss", "style"),
    [
        ("lap has vanished", True, "yellow"),
        ("pi.py was submitted on gone", False, ""),
    ],
)
def test_only_the_loss_of_a_machine_is_highlighted(text, is_loss, style):
    assert news_line(News(0, text, is_loss))[1][1] == style


@pytest.mark.parametrize(
    ("reason", "is_draining"),
    [
        ("rests: it leaves by 09:30", True),  # That machine is in another time zone.
        ("rests: paused", False),
    ],
)
def test_a_departure_is_mentioned_once(reason, is_draining):
    machine = Machine(id="ab" * 20, name="lap", idle_because=reason)
    until_s = datetime(2050, 1, 31, 17, 30).timestamp()
    add_resources(machine, Occupancy(until_s=until_s, is_draining=is_draining))
    assert full_status(machine, []).count("leaves by") == 1


def test_only_warnings_are_printed_with_json(monkeypatch, capsys):
    monkeypatch.setattr(console, "json", True)
    notes = ["warning: draft.txt is sent"]  # The file's name begins with "warning:".
    Directives("job.sh", "", notes).warn("", "has no array")
    _report_detached(SimpleNamespace(notes=notes), Accepted("ab" * 32, [], can_close=True), "")
    assert capsys.readouterr().err == f"{notes[1]}\n"
    assert notes[1].startswith("warning: job.sh")
    assert msgpack.decode(msgpack.encode(plain(notes))) == notes


@pytest.mark.slow
def test_the_peers_warning_is_printed_with_json(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home().start()
        done = peer("submit", "-d", "--json", "--script-on", "here", "--", "true")
    assert "warning: --script-on doesn't say where commands run" in done.err
