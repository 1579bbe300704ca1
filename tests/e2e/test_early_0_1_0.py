"""Flags and arguments of the early 0.1.0 still work on a real peer."""

import textwrap
import time

import pytest

from dht.core.invite import Invite
from tests.e2e.grids import runs

pytestmark = pytest.mark.slow


def test_options_and_newline_reach_the_tasks(one):
    script = """
        import grid
        def attempt(_):
            if grid.context().attempt < 2:
                raise ValueError("not yet")
            return "retried"
        def read(file):
            return file.read_text(), file.read_text(newline=""), file.open("r", encoding="latin-1").read()
        with grid.Executor(options=grid.options(retries=3)) as executor:
            print(executor.submit(attempt, 0).result())
            print(ascii(executor.submit(read, grid.files("lines.txt")[0]).result()))
    """
    one.script("é\r\n", "lines.txt")
    runs(
        one.job(textwrap.dedent(script), "--file", "lines.txt"),
        "retried\n" + ascii(("é\n", "é\r\n", "Ã©\n")) + "\n",
    )


def test_an_invite_reports_what_was_signed(one):
    before_s = int(time.time())
    done = one("invite", "--uses", "10000", "--expires", "90d", "--json")
    assert done.status == 0
    assert "admits 256 machines, not 10,000" in done.err
    assert "lasts 30 days, not 90d" in done.err
    assert (done.json["uses"], done.json["expires_s"]) == (256, 30 * 86_400)
    assert before_s <= Invite.decode(done.json["invite"]).expires_s - 30 * 86_400 <= time.time()
    assert 256 in [each["uses"] for each in one("invite", "--list", "--json").json["invites"]]


def test_an_invite_within_the_limits_needs_no_remark(one):
    done = one("invite", "--uses", "256", "--expires", "30d")
    assert (done.status, done.err) == (0, "")
