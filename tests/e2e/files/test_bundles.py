"""The tasks of one bundle are not blamed for each other's use of files."""

import pytest

from tests.e2e.grids import runs

pytestmark = pytest.mark.slow


def test_sending_a_large_file_is_no_read_by_the_next_task(one):
    done = one.job("""
import os, grid
names = [f"part{n}" for n in range(30)]
for name in names:
    open(name, "w").close()
list(grid.map(os.truncate, names, [1 << 20] * 30))
print({os.path.getsize(name) for name in names})
list(map(os.remove, names))
""")
    runs(done, "{1048576}\n")
    assert "read or looked for" not in done.err
