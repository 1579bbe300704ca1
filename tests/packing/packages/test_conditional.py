"""Tests the packages of modules that a library imports only inside its functions."""

import pytest

from tests.packing.test_pack import told

pytestmark = pytest.mark.slow


LIBRARY = "def rare():\n    import nosuch\ndef usual():\n    import acme\n"


@pytest.mark.parametrize("script", ["import helper", "import helper, tool"])
def test_project_supplies_what_it_has_and_the_rest_is_only_noted(desk, script):
    desk.project("acme==1.0", "tool==1.0")
    desk.write("helper.py", LIBRARY)
    assert desk.packages(script) == {"acme": "public 1.0", "tool": "public 1.0"}
    assert "no package for nosuch, so" in told(desk.last)[-1]
