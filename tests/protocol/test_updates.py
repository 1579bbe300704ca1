"""Tests which machines are advised to update peergrid, and the reasons that are given."""

from types import SimpleNamespace

import pytest

from grid.ipc.release import order
from grid.peer.members.releases import Releases, read_any_info
from grid.peer.wiring import Wiring
from grid.protocol import codec, features
from grid.protocol.updates import Release, updates


def machine(name, version="0.11.0", has=features.SUPPORTED, protocol=2):
    return Release(name, name, version, order(version), protocol, has)


def reasons(own, *others):
    return {each.name: each.reason for each in updates(own, others)}


def test_nobody_is_named_in_a_grid_of_one_release():
    assert (
        reasons(
            machine("desk"), machine("lap"), machine("far", has=None), machine("silent", "", None)
        )
        == {}
    )


@pytest.mark.parametrize(("version", "has"), [("0.9.0", None), ("0.1.0", ()), ("", ())])
def test_a_machine_below_the_minimum_version_is_named_with_the_command_that_upgrades_it(
    version, has
):
    (entry,) = updates(machine("desk"), [machine("my lap", version, has)])
    assert (entry.below_floor, entry.hint) == (True, "grid add 'my lap'")
    assert entry.reason.endswith("and new jobs run only on 0.10.0 or later")


def test_this_machine_is_named_when_another_has_an_unknown_feature():
    (entry,) = updates(machine("desk"), [machine("lap", "0.12.0", (*features.SUPPORTED, "warp"))])
    assert (
        entry.text
        == "desk (this machine) should be updated: it runs peergrid 0.11.0, which lacks 'warp'"
    )
    assert entry.missing == ["warp"]


def test_versions_are_compared_as_numbers():
    found = reasons(machine("desk", "0.99.0"), machine("lap", "0.100.0", None))
    assert found == {"desk": "it runs peergrid 0.99.0, and lap runs 0.100.0"}


def test_of_two_machines_that_cannot_talk_the_older_is_named():
    assert reasons(
        machine("desk"), machine("old", "0.1.0", (), 1), machine("new", "", None, 3)
    ) == {
        "desk": "it runs peergrid 0.11.0, which is too old to talk to new",
        "old": "it runs peergrid 0.1.0, which is too old to talk to desk",
    }


def test_nonsense_from_a_machine_makes_a_short_sentence():
    found = reasons(
        machine("desk"),
        machine("odd", "9" * 5000, (*features.SUPPORTED, *(f"\x1b{n}" for n in range(50)))),
    )
    assert len(found["desk"]) < 400
    assert "\x1b" not in found["desk"]


def test_the_status_line_of_the_early_0_1_0_is_read():
    found = read_any_info(codec.encode(("old", bytes(20), 4, 1, (), "0.1.0", "alive", "ann@old")))
    assert (found.name, found.state, found.protocol, found.slots.total) == (
        "old",
        "incompatible",
        1,
        0,
    )
    with pytest.raises(codec.CodecError):
        read_any_info(codec.encode(("new", bytes(20), 0, 0, (), "0.2.0", "newer", "ann@new")))


def test_only_the_early_0_1_0_is_answered_in_its_own_format():
    info = codec.encode(
        ("desk", bytes(20), 4, 1, (), "0.2.0", "alive", "ann@desk", "", True, False, "all")
    )
    mesh = SimpleNamespace(incompatible=lambda: {b"first": 1, b"future": 3})
    node = SimpleNamespace()
    Releases(node, mesh, SimpleNamespace(info=lambda: info), None, None, None).declare(Wiring())
    assert (node.info_for(b"future"), node.info_for(b"ours")) == (None, None)
    name, *_, version, state, _ = codec.decode(
        node.info_for(b"first"), tuple[str, bytes, int, int, tuple, str, str, str]
    )
    assert (name, version) == ("desk", "0.2.0")
    assert "update peergrid" in state
