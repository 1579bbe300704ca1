"""Tests the busy homes of the releases before the previous one.

The previous release has a file of its own, so that every run of CI can afford that.
"""

import pytest

from tests.upgrade import busy_homes
from tests.upgrade.busy_checks import as_when_submitted as as_when_submitted
from tests.upgrade.busy_checks import check_home

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", busy_homes.RELEASES[:-1])
def test_all_work_continues(tmp_path, version):
    check_home(tmp_path, version)
