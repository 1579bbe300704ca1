"""Tests the one spelling of an owner."""

import pytest

from grid.peer.owners import OWNERS_MAX, Owners

ADA, LAPTOP, OTHER = "a" * 40, "b" * 40, "c" * 40


def test_first_machine_names_the_owner_even_while_it_is_off(tmp_path):
    owners = Owners(tmp_path / "owners")
    assert owners.label(ADA, "") == ADA[:8]
    assert owners.label(ADA, "lovelace@laptop", LAPTOP) == "lovelace"
    assert owners.label(ADA, "ada@desk", ADA) == "ada"
    assert Owners(tmp_path / "owners").label(ADA, "lovelace@laptop", LAPTOP) == "ada"


def test_owners_with_one_user_name_are_told_apart():
    owners = Owners()
    owners.label(ADA, "pi@one")
    assert owners.label(OTHER, "pi@two") == "pi/cccccccc"
    assert owners.label(ADA, "") == "pi/aaaaaaaa"


@pytest.mark.slow
def test_damaged_file_is_replaced_and_a_full_one_still_opens(tmp_path):
    (tmp_path / "owners").write_text("{")
    owners = Owners(tmp_path / "owners")
    for number in range(OWNERS_MAX + 1):
        assert owners.label(f"{number:040x}", f"{number:032}@host") == f"{number:032}"
    assert len(Owners(tmp_path / "owners").users) == OWNERS_MAX
