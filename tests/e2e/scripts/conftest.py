"""Provides the fixture `done`, which the tests of `tests.e2e.cases.case` take."""

from tests.e2e.cases import outcome  # noqa: F401
