"""Tests which releases talk, which machines are advised to update, and the reasons."""

import pytest

from grid.ipc.answers.machines import Machine
from grid.ipc.release import UPGRADE_HINT, can_talk
from grid.protocol.updates import updates


def machine(name, version="0.15.0"):
    return Machine(name, name, version=version)


def reasons(own, *others):
    return {each.name: each.reason for each in updates(own, others)}


@pytest.mark.parametrize("version", ["0.14.0", "0.15.0", "0.15.3", "0.16.9", "0.16.0rc1"])
def test_equal_and_neighbouring_releases_talk(version):
    assert can_talk("0.15.0", version)
    assert can_talk(version, "0.15.0")


@pytest.mark.parametrize("version", ["0.13.9", "0.17.0", "1.15.0", "0.1.0", "", "nonsense"])
def test_other_releases_do_not_talk(version):
    assert not can_talk("0.15.0", version)
    assert not can_talk(version, "0.15.0")


def test_nobody_is_named_in_a_grid_of_one_release():
    assert reasons(machine("desk"), machine("lap"), machine("silent", "")) == {}


def test_an_incompatible_machine_is_named_with_the_command_that_upgrades_it():
    (entry,) = updates(machine("desk"), [machine("my lap", "0.13.0")])
    assert (entry.can_talk, entry.hint) == (False, "grid add 'my lap'")
    assert entry.reason.endswith("and desk runs 0.15.0")


def test_this_machine_is_named_when_another_is_newer():
    (entry,) = updates(machine("desk"), [machine("lap", "0.16.0")])
    assert entry.text.startswith("desk (this machine) should be updated")
    assert (entry.can_talk, entry.hint) == (True, UPGRADE_HINT)


def test_versions_are_compared_as_numbers():
    found = reasons(machine("desk", "0.99.0"), machine("lap", "0.100.0"))
    assert found == {"desk": "it runs peergrid 0.99.0, and lap runs 0.100.0"}


def test_nonsense_from_a_machine_makes_a_short_sentence():
    found = reasons(machine("desk"), machine("odd" * 5000, "9.0.0" + "x" * 5000))
    assert len(found["desk"]) < 400
