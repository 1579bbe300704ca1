"""A queued job waits for the member that fits it, while that machine is off or rests."""

import pytest

from tests.e2e.grids import runs, until
from tests.e2e.lab.labs import lab, queue
from tests.e2e.lab.test_queue import Sweep, has_phase, join_laptop, sandboxed

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


def remarks(peer, job):
    return {each["code"]: each["text"] for each in peer.show(job).get("remarks", [])}


def waits_for(peer, job, words):
    until(lambda: words in " ".join(peer("status", job).out.split()), f"the status says {words}")


def gpu_lab(grid):
    desk = grid.found()
    gpu = grid.join(desk, "--gpus", "0", "--name", "gpu1")
    until(lambda: bytes.fromhex(gpu.id) in _capacities(desk), "the desk has saved what gpu1 offers")
    return desk, gpu


def _capacities(peer):
    path = peer.home / "capacities"
    return path.read_bytes() if path.exists() else b""


def test_script_waits_for_a_gpu_that_is_off_unless_its_user_insists(grid, tmp_path):
    desk, gpu = gpu_lab(grid)
    gpu.stop()
    desk.stop()
    desk.start()
    sweep = Sweep(tmp_path)
    sweep.release()
    options = "--gpus", "1", "--script-on", "any", "--alone-after", "1s"
    patient, hasty = (sweep.submit(desk, seed, *options)[0] for seed in range(2))
    waits_for(desk, patient, "waits for gpu1, which has been away since")
    has_phase(desk, hasty, "awaiting-machine")
    assert desk("start", "--json", hasty).json["is_started"]
    assert desk("result", hasty).out in ("1 None\n", "1 ''\n")
    assert "without 1 GPU" in remarks(desk, hasty)["without-resources"]
    assert desk.show(patient)["state"] == "pending"
    gpu.start()
    runs(desk("result", patient), "0 '0'\n")
    assert not remarks(desk, patient)


def test_job_names_the_resting_machine_and_slurm_script_is_accepted_while_it_is_off(grid):
    desk, gpu = gpu_lab(grid)
    assert gpu("pause").status == 0
    first = queue(desk, "--gpus", "1", "--", "echo", "first")
    waits_for(desk, first, "waits for gpu1, which has rested since")
    gpu.stop()
    second = queue(desk, desk.script("#!/bin/bash\n#SBATCH --gres=gpu:1\ntrue\n", "train.sh"))
    waits_for(desk, second, "waits for gpu1, which has been away since")
    assert gpu.start()("resume").status == 0
    assert desk("wait", first, second).status == 0


def test_start_is_offered_only_to_a_job_that_it_can_help(grid):
    desk, gpu = gpu_lab(grid)
    for peer in desk, gpu:
        assert peer("pause").status == 0
    plain = desk("submit", "-d", "--name", "plain", "--", "true")
    queue(desk, "--name", "training", "--gpus", "1", "--", "true")
    for name in "plain", "training":
        waits_for(desk, name, "which has rested since")
    assert "grid start" not in plain.err + desk("status", "plain").out
    assert "grid start" in " ".join(desk("status", "training").out.split())


def test_command_names_the_machine_that_has_left_while_it_ran(grid):
    desk, gpu = gpu_lab(grid)
    job = queue(desk, "--gpus", "1", "--", "sleep", "1000")
    has_phase(desk, job, "running")
    assert gpu("leave").status == 0
    waits_for(desk, job, "waits for gpu1, which has been away since")


@pytest.mark.parametrize("how", ["revoke", "forget"])
def test_script_does_not_wait_for_a_machine_that_is_out_for_good(grid, how):
    desk, gpu = gpu_lab(grid)
    if how == "revoke":
        gpu.stop()
        assert desk("revoke", "gpu1").status == 0
    else:
        assert gpu("leave", "--forget").status == 0

    def states():
        return {each["state"] for each in desk("status", "--json").json["peers"][1:]}

    until(lambda: states() <= {"gone"}, "the desk is alone")
    options = "--gpus", "1", "--script-on", "any"
    assert "no machine that may run the script has 1 GPU" in desk.job("", "-d", *options).err
    job = queue(desk, *options, desk.script("import grid"))
    assert "without 1 GPU" in " ".join(desk("result", job).err.split())


@sandboxed
@pytest.mark.parametrize("form", [(), ("--", "python")], ids=["script", "command"])
def test_job_that_fails_without_a_shared_folder_waits_for_the_machine_that_has_it(
    grid, tmp_path, form
):
    desks = lab(grid, 2)
    laptop = join_laptop(grid, desks, "--share", "/usr/share")
    assert laptop("pause").status == 0
    # Every sandbox shows that folder, so a file stands in for the data.
    data = tmp_path / "data"
    needy = laptop.script(f"print(open({str(data)!r}).read())", "needy.py")
    failing, accepted = (queue(laptop, *form, needy) for _ in range(2))
    anywhere = queue(laptop, "--script-on", "any", *form, needy)
    modest = queue(laptop, *form, laptop.script("print('done')", "modest.py"))
    laptop.stop()
    runs(desks[0]("result", modest), "done\n")
    assert "/usr/share" in remarks(desks[0], modest)["without-shared-folders"]
    assert desks[0]("wait", anywhere).status == 1
    for job in failing, accepted:
        until(lambda job=job: "failed-once" in remarks(desks[0], job), "the job is queued again")
    assert str(data) in remarks(desks[0], failing)["failed-once"]
    assert desks[0]("cancel", "--force", accepted).status == 0
    assert "queued again" not in remarks(desks[0], accepted)["failed-once"]
    data.write_text("read")
    assert laptop.start("--share", "/usr/share")("resume").status == 0
    runs(laptop("result", failing), "read\n")
    assert list(remarks(laptop, failing)) == ["restarted"]
