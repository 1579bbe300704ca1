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


def test_rare_files_of_quick_tasks_arrive_before_their_records(one):
    done = one.job("""
import os, grid
def work(n):
    name = f"rare{n}"
    if n % 2000 == 999:
        with open(name, "w") as file:
            file.write(name)
    # This opens no file, and is followed by a result that is large or can't be pickled.
    elif n % 2000 == 1990:
        os.mkdir(name)
    elif n % 2000 == 1991:
        return bytes(200_000) if n % 4000 == 1991 else (x for x in ())
    else:
        name = ""
    return {"name": name}
found = [
    os.path.exists(result["name"])
    for result in grid.map(work, range(40_000), return_exceptions=True)
    if type(result) is dict and result["name"]
]
print(len(found), all(found))
""")
    runs(done, "40 True\n")
