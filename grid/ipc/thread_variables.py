"""Names the environment variables that limit the thread pools of numerical libraries."""

from typing import Final

OMP: Final = "OMP_NUM_THREADS"
DEFAULT_TO_OMP: Final = (
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)
"""The variables of libraries that fall back on `OMP_NUM_THREADS` if their own variable is unset.

The grid's default limit leaves them unset, or they would override a program's own `OMP`.
"""
OTHERS: Final = (
    "VECLIB_MAXIMUM_THREADS",
    "NUMBA_NUM_THREADS",
    "RAYON_NUM_THREADS",
    "POLARS_MAX_THREADS",
)
