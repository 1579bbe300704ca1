"""Provides the earlier releases to the tests that run them."""

import functools
import sys

import pytest

from tests.upgrade.releases import COMMITS, V0_12_0, in_history, python_of


@pytest.fixture(scope="session")
def release(tmp_path_factory):
    """A function that returns the Python of a release, which it builds on first use."""

    @functools.cache
    def build(version):
        if not in_history(version):
            pytest.skip(f"git's history has no release {version}. Try: git fetch --unshallow")
        versions = list(COMMITS)
        if sys.version_info >= (3, 15) and versions.index(version) < versions.index(V0_12_0):
            pytest.skip(f"the release {version} did not run on Python 3.15")
        return python_of(version, tmp_path_factory.mktemp("release"))

    return build
