# All checks for Linux are in .ci/run, so that they are the same here and on a contributor's machine.
# These jobs don't choose tests by the change, as a plain .ci/run does. But they run without root, so they
# skip the tests of networks, mounts, Slurm and guests, and each job's last lines name those.
# Shared runners are too noisy for the benchmarks and for the comparison with the last release.
# Only `.ci/run everything`, as root, runs every test.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        parts:
          - checks readme
          - oldest fallbacks slots homes
          - training
          - lowest highest conda threads
          - tests:1/6
          - tests:2/6
          - tests:3/6
          - tests:4/6
          - tests:5/6
          - tests:6/6
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases from git's history.
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.11
            3.15
            3.14
      - uses: mamba-org/setup-micromamba@v2
      - name: Allow the user namespaces that the sandbox needs
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.parts }}

  # .ci/run needs Linux, so this job runs the README's example and the tests of tasks by itself.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      - run: python -m pip install uv
      - run: uv run --locked --no-dev python examples/wordcount.py
      - run: >-
          uv run --locked --no-dev --group test
          pytest -m "not full" tests/api/test_embedded.py tests/e2e/test_tasks.py
