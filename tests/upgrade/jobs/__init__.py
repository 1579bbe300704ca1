"""Tests of jobs on real peers of the releases from 0.8.0 on, which are built from git's history.

`test_each_release.py` has the scenarios that all these releases share. The file of a single release
has those that concern only this release, or that it was the first to support.
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}.large_files", f"{__name__}.long_job")
