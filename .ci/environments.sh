# The functions with which .ci/run tests other Pythons and other versions of the packages.

# These tests meet other packages and other Pythons.
telling=(-m "not full" tests/api/test_embedded.py tests/worker/test_process.py tests/e2e/test_tasks.py tests/platform/test_fallbacks.py)
# These tests meet Python's bytecode, frames, futures and new syntax. Every run has them, so they must stay within two minutes.
newest_python=(-m "not full" tests/e2e/{test_tasks,scripts/test_python_315}.py tests/api/analysis/test_{reports,purity}.py tests/platform/test_fallbacks.py
    tests/e2e/scripts/test_deferred_annotations.py
    tests/e2e/scripts/oracle/test_oracle.py::test_{new_types_and_annotations_mean_the_same_as_in_a_serial_run,no_kind_of_value_differs_in_silence}
    "tests/api/test_module_changes.py::test_random_changes_give_the_results_of_a_serial_run[0]"
    tests/e2e/pools/test_as_is_messages.py::test_ending_the_workers_of_an_executor_ends_its_calls
    "tests/benchmarks/test_bounds.py::test_python_calls_for_one_task_stay_within_their_bounds[script]"
    tests/e2e/scripts/test_process.py tests/e2e/scripts/test_projects.py::test_editable_project_in_another_folder)
# These tests need a Python before 3.14, or one with a shared library, which some builds of 3.14 lack.
older_python=(tests/e2e/scripts/test_loader.py tests/e2e/pools/test_as_is.py::test_old_joblib_uses_the_grid_or_says_that_it_stays_local
    tests/e2e/scripts/oracle/test_types.py::test_each_change_shows_in_what_a_task_reads)
supported=$(python3 -c 'import tomllib; print(tomllib.load(open("pyproject.toml", "rb"))["project"]["requires-python"])')

# Run the tests from $2 on with the Python $1, with the newest packages that pyproject.toml allows.
# A user gets those, and not the ones in uv.lock.
test_newest() {
    "$1" -V
    "$uv" venv --quiet --clear --python "$1" .uv/newest
    "$uv" pip install --quiet --python .uv/newest --upgrade --group test . pandas
    .uv/newest/bin/python -m pytest "${options[@]}" -p no:cacheprovider -n 3 "${@:2}"
}

# Run the smoke tests on the Python $1, with the users' clocks and the oldest packages that pyproject.toml allows.
# The packages that those need are the newest, as for a user who has one old package installed already.
test_oldest() {
    "$uv" venv --quiet --clear --python "$1" .uv/oldest
    "$uv" pip install --quiet --python .uv/oldest --resolution lowest-direct --group smoke --editable .
    PATH=$PWD/.uv/oldest/bin:$PATH pytest "${options[@]}" -m smoke --users-clocks
    # No smoke test mistypes a command, and that is where the versions of typer differ.
    .uv/oldest/bin/pytest "${options[@]}" tests/cli/test_commands.py -k wrong_use
    # Textual and Rich share data structures, and an old Textual allows the newest Rich.
    "$uv" pip install --quiet --python .uv/oldest --upgrade rich
    .uv/oldest/bin/pytest "${options[@]}" -m smoke tests/cli/watching/test_top.py
}

# Run the tests of stored homes on Python 3.11, because most of their running jobs name that version.
test_homes() {
    local python
    python=$(supported="==3.11.*" installed | tail -n 1)
    [ -n "$python" ] || { echo "the stored homes: Python 3.11 is not installed" >>"$omissions"; return; }
    UV_PROJECT_ENVIRONMENT=.uv/homes "$uv" run --quiet --python "$python" \
        pytest "${options[@]}" -p no:cacheprovider -n 3 -m "not full" tests/upgrade/test_*{home,migration}*.py
}

# Run the tests that need PyTorch, which takes gigabytes and so is in no group of the lock file.
test_training() {
    "$uv" venv --quiet --clear .uv/training
    "$uv" pip install --quiet --python .uv/training --group test --editable . \
        torch hydra-core tqdm optuna scikit-learn pyarrow xarray "dask[array]" netCDF4 "h5netcdf[h5py]"
    PATH=$PWD/.uv/training/bin:$PATH pytest "${options[@]}" -m "not full" -n 3 \
        tests/e2e/training/test_{torch,kept_calls}.py tests/e2e/pools/test_libraries.py tests/api/analysis/test_loop_state.py \
        tests/api/pickling/test_views.py tests/api/pickling/test_tensor_devices.py
    # These tests interrupt real programs that save their own checkpoints.
    "$uv" pip install --quiet --python .uv/training lightning transformers accelerate emcee h5py
    .ci/install-tools training
    TRAINING_PYTHON=$PWD/.uv/training/bin/python PATH=$PATH:$PWD/.uv/gromacs/bin \
        "$uv" run --quiet pytest "${options[@]}" -n 2 -m full tests/e2e/resuming/test_programs.py -k "real_program or gromacs"
}

# Run the tests from $2 on with conda-forge's Python $1, which lacks some of Linux's calls.
test_conda() {
    command -v micromamba >/dev/null || { echo "conda-forge's Python $1: micromamba is not installed" >>"$omissions"; return; }
    rm -rf .uv/conda
    micromamba create --quiet --yes --root-prefix "$PWD/.uv/mamba" --prefix "$PWD/.uv/conda" \
        --override-channels --channel conda-forge "python=$1"
    test_newest .uv/conda/bin/python "${@:2}"
}

# Print the path of each supported CPython that is installed, from the lowest version to the highest.
# pyenv's shims run only the selected version, so the folders of all its versions take their place on PATH.
installed() {
    local pyenv=${PYENV_ROOT:-$HOME/.pyenv} folders
    folders=$(printf '%s:' "$pyenv"/versions/*/bin)
    PATH=${PATH//"$pyenv/shims:"/}:${folders%:} "$uv" python list --quiet --only-installed --output-format json "cpython$supported" | python3 -c '
import json, sys
for found in sorted(json.load(sys.stdin), key=lambda found: [*found["version_parts"].values()]):
    print(found["path"])'
}
