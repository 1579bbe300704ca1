"""Tests that the interfaces of earlier releases keep working and their stored data still opens."""

import pytest

pytest.register_assert_rewrite(f"{__name__}.busy_checks")
