"""Provides the earlier releases to the tests that run them."""

import functools

import pytest

from tests.upgrade.releases import in_history, python_of


@pytest.fixture(scope="session")
def release(tmp_path_factory):
    """A function that returns the Python of a release, which it builds on first use."""

    @functools.cache
    def build(version):
        if not in_history(version):
            pytest.skip(f"git's history has no release {version}. Try: git fetch --unshallow")
        return python_of(version, tmp_path_factory.mktemp("release"))

    return build
