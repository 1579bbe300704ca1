"""The calls that pools and libraries make keep their results when the script is restarted."""

from pathlib import Path

import pytest

from tests.e2e.grids import Grid
from tests.e2e.training.test_changed_files import run_twice

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures", "order")]

POOL = """
def size(data, pair):
    note("size")
    return len(data)
text = "text" * 30
pair = text, (text if RUN == 1 else "".join(list(text)))
with grid.Pool(8) as pool:
    results = [sum(pool.map(functools.partial(size, bytes(n)), [pair] * 32)) for n in (9, 12_000)]
"""
JOBLIB = """
import joblib
class Model:
    def fit(self, run):
        note(f"fit{run}")
parallel = joblib.Parallel(2, backend="grid")
results = parallel(joblib.delayed(Model().fit)(run) for run in (0, 0, RUN))
"""
SEARCH = """
import joblib
from sklearn.callback import FitCallback
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV

class Callback(FitCallback):
    def setup(self, estimator, context):
        if context.parent is not None:
            note("callback")
    def teardown(self, estimator, context): pass
    on_fit_task_begin = on_fit_task_end = teardown

results = []
for name in ("plain", "watched"):
    model = LogisticRegression()
    if name == "watched":
        model.set_callbacks(Callback())
    scoring = lambda *_, name=name: note(name) or 1
    search = GridSearchCV(model, {"C": [1, 2]}, cv=2, scoring=scoring, n_jobs=2, refit=False)
    with joblib.parallel_config(backend="grid"):
        search.fit([[n] for n in range(8)], [0, 1] * 4)
"""


def test_pool_with_equal_arguments_and_unequal_pickles(grid: Grid, tmp_path: Path) -> None:
    done, again = run_twice(grid, POOL, tmp_path)
    assert (done.out, again) == ("[288, 384000]\n", [])
    assert "could not be used" not in done.err


def test_joblib_repeats_and_reports_only_the_changed_call(grid: Grid, tmp_path: Path) -> None:
    done, again = run_twice(grid, JOBLIB, tmp_path)
    assert again == ["fit2"]
    assert "1 result from the earlier run could not be used" in done.err


def test_search_keeps_its_fits_unless_callbacks_see_its_id(grid: Grid, tmp_path: Path) -> None:
    pytest.importorskip("sklearn.callback")
    done, again = run_twice(grid, SEARCH, tmp_path)
    assert sorted(again) == ["callback"] * 4 + ["watched"] * 4
    assert "4 results from the earlier run could not be used" in done.err
