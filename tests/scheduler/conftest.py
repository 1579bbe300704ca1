"""Makes this folder's tests in virtual time cheaper."""

from tests.simulations.virtual_time import shortcuts  # noqa: F401
