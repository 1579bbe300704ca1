"""Today's code works on jobs that a real earlier release has submitted."""

import pytest

from tests.e2e.grids import runs
from tests.e2e.lab.labs import queue
from tests.examples.harness import INSTALL_S
from tests.program import until
from tests.upgrade.jobs.machines import WAIT, see_each_other, upgrade
from tests.upgrade.releases import PREVIOUS, V0_14_0, Machine

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


def test_unfinished_query_of_0_14_0_reads_windows_1252_with_its_own_packages(grid, release, gate):
    machine = Machine(grid, "old", release(V0_14_0))
    machine.start("--slots", "1")
    (machine.folder / "prices.csv").write_bytes("name\ncafé €\n".encode("cp1252"))
    query = "SELECT upper(name) AS name FROM 'prices.csv'"
    runs(machine("sql", query, within_s=INSTALL_S), "name\nCAFÉ €\n")

    blocking = queue(machine, *gate.options, "--", "sh", "-c", WAIT)
    until(lambda: machine("status", "--json").json["peers"][0]["slots"]["busy"], "no slot is free")
    command = machine.begin("sql", query, "-o", "grid://names/")

    def unfinished():
        jobs = machine("jobs", "--json").json["jobs"]
        return {job["id"] for job in jobs if job["state"] == "running"} - {blocking}

    (job,) = until(unfinished, "the query has started")
    command.kill()
    upgrade(machine)
    gate.open()
    assert machine("wait", job).status == 0, machine("logs", job).err
    runs(machine("sql", "FROM 'grid://names'", within_s=INSTALL_S), "name\nCAFÉ €\n")


UNSENT = """
import pathlib, tempfile, grid

def note(number):
    with open("rows.txt", "a") as rows:
        print(number, file=rows)
    model = pathlib.Path(tempfile.mkdtemp(), "model.txt")
    model.write_text("trained")
    return number, model

print(*(number for number, _ in grid.map(note, [1, 2])))
"""


def test_leader_of_the_previous_release_reads_the_results_of_a_newer_helper(grid, release):
    leader, helper = Machine(grid, "old", release(PREVIOUS)), Machine(grid, "new", None)
    leader.start()
    helper.start(leader("invite", "--json").json["invite"], "--tag", "new")
    see_each_other([leader, helper])
    there = "submit", "--script-on", "here", "--tag", "new"

    command = "echo {} | tee {}.txt $TMPDIR/{}.txt; echo $TMPDIR/{}.txt >&2; test {} = 1"
    done = leader(*there, "--array", "1-2", "--", "sh", "-c", command)
    assert (done.status, done.out) == (1, "1\n2\n"), done.err
    assert (leader.folder / "1.txt").read_text() == "1\n"

    (leader.folder / "rows.txt").write_text("0\n")
    runs(leader(*there, leader.script(UNSENT)), "1 2\n")
    assert (leader.folder / "rows.txt").read_text() == "0\n1\n2\n"
    assert {job["leader"] for job in leader("jobs", "--json").json["jobs"]} == {leader.id}
