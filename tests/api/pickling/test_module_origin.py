"""Which modules count as the script's own."""

import json
import sys
from pathlib import Path

from grid.api.pickling.module_origin import is_own


def test_python_that_is_installed_inside_the_project_is_not_the_scripts_own(monkeypatch):
    project = Path(sys.base_prefix).parent  # as after `conda create --prefix ./env`
    monkeypatch.setattr(sys, "argv", [str(project / "job.py")])
    assert is_own(str(project / "helper.py"))
    assert not is_own(json.__file__)
