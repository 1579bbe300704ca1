"""Tests the busy home of the previous release."""

import pytest

from tests.upgrade import busy_homes
from tests.upgrade.busy_checks import as_when_submitted as as_when_submitted
from tests.upgrade.busy_checks import check_home

pytestmark = pytest.mark.slow


def test_all_work_continues(tmp_path):
    check_home(tmp_path, busy_homes.RELEASES[-1])
