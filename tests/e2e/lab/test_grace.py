"""A job asks for more time to save with `--grace`, and a machine's owner can cut that short."""

import pytest

from tests.e2e.grids import until
from tests.e2e.lab.test_orderly_stop import Training, either_form, said

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


@pytest.mark.parametrize("time", ["29s", "11m", "soon"])
def test_invalid_time_is_refused(grid, time):
    desk = grid.home()
    header = f'# /// script\n# [tool.grid]\n# grace = "{time}"\n# ///\n'
    for done in desk.job("", "--grace", time), desk("set", "--grace", time), desk.job(header):
        assert done.status == 2
        assert "grace" in done.err


def test_a_retry_keeps_a_longer_time(grid):
    desk = grid.home().start("--grace", "2m")
    assert desk("set", "--json").json["settings"]["grace"] == 120
    header = '# /// script\n# [tool.grid]\n# grace = "5m"\n# ///\n'
    code = "from grid.api.session.current import current; print(current().setup.grace_s); exit(1)"
    assert desk.job(header + code).out == "300.0\n"
    assert desk("retry", "last").out == "300.0\n"


@either_form
def test_pause_cuts_a_longer_stop(grid, tmp_path, form):
    """The program never ends by itself, and ten minutes are more than the test's patience."""
    desk, training = grid.found(), Training(tmp_path)
    job = training.begin(desk, "--grace", "10m", *form)
    cancelling = desk.begin("cancel", job)
    training.reaches("start", "signal")
    assert desk("pause").status == 0
    assert said(cancelling.finish()).count("up to 600 s to save") == 1
    until(lambda: desk.show(job)["state"] == "cancelled", "the job has ended")
    assert training.events == ["start", "signal"]
