"""Runs jobs as ordinary users on workstations that share a file server."""

import pytest

from tests.guests.machines import PATIENCE_S
from tests.program import until

pytestmark = pytest.mark.full

CACHED = """
import os, grid

def write():
    os.mkdir("a/b/new")
    open("a/b/c/file", "w").close()
    os.remove("a/b/c/old")
    with open("a/b/grown", "r+") as file:
        file.write("longer")

def look():
    found = os.path.exists("a/b/new"), os.path.exists("a/b/c/file"), os.path.exists("a/b/c/old")
    return *found, os.path.getsize("a/b/grown"), os.listdir("a/b/c")

here, there = grid.options(tags=["g2"]), grid.options(tags=["g3"])
print(*look(), *here.submit(look).result())
there.submit(write).result()
print(*look(), *here.submit(look).result())
os.remove("a/b/c/file")
print(*there.submit(look).result())
"""
MAKEFILE = """all: $(addprefix out/,1 2 3)\n\tcat $^ > sum\nout/%: parts/%\n\tsort $< > $@"""
WAITING = 'echo "$1" >> starts; [ "$1" -lt 3 ] || until [ -e gate ]; do sleep 1; done; echo "$1"'


@pytest.mark.parametrize("version", ["v3", "v4.2"])
def test_whoever_gets_a_result_sees_its_files_at_any_depth(lab, version):
    desk = lab.desk
    # The caches must not expire by themselves, however slow the guests are.
    for guest in (desk, lab.bench):
        options = f"vers={version[1:]},nosharecache,actimeo=3000"
        guest.run("root", f"mkdir -p /mnt/{version}; mount -o {options} g1:/srv/nfs /mnt/{version}")
    folder = f"/mnt/{version}/{version}/cached"
    desk.write("ann", f"{folder}/job.py", CACHED)
    desk.run("ann", f"cd {folder}; mkdir -p a/b/c; touch a/b/grown a/b/c/old")
    lab.join(desk, "ann", f"--share {folder}:rw")
    lab.join(lab.bench, "bob", f"--share {folder}:rw")
    before, after = "False False True 0 ['old']", "True True False 6 ['file']"
    assert desk.run("ann", f"cd {folder}; grid submit --in-place job.py").splitlines() == [
        f"{before} {before}",
        f"{after} {after}",
        "True False False 6 []",
    ]
    step = "grid submit --in-place --tag g3 -- touch a/b/c/last"
    desk.run("ann", f"cd {folder}; test ! -e a/b/c/last; {step}; test -e a/b/c/last")


def test_an_array_and_make_outlast_a_paused_server_and_a_killed_peer(lab):
    desk, folder = lab.desk, "/nfs/v3/pipeline"
    desk.write("ann", f"{folder}/Makefile", MAKEFILE)
    desk.write("ann", f"{folder}/part.sh", f"{WAITING}; seq $1 > parts/$1")
    for guest in (desk, lab.bench):
        lab.join(guest, "ann", f"--share {folder}:rw --slots 2")
    submit = f"cd {folder}; mkdir -p parts out; grid submit -d --in-place"
    array = desk.run("ann", f"{submit} -j 1 --array 1-3 -- sh part.sh")
    desk.wait_for("ann", f"grep -qs 3 {folder}/starts")
    # No client can answer for this file from its cache.
    lab.server.run("root", f"systemctl stop nfs-server; touch /srv{folder}/new")
    until(
        lambda: "has not answered" in desk.attempt("ann", f"grid status {array}").out,
        "the job says that it waits for the server",
        PATIENCE_S,
    )
    assert "doesn't answer" in desk.attempt("ann", "grid doctor").out
    assert desk.run("ann", "grid submit -- echo unharmed") == "unharmed"
    reader = desk.run("ann", f"grid submit -d --tag g2 -- sh -c 'echo asks; test -e {folder}/new'")
    has_ended = f"grid status {reader} | grep -Eq 'finished|failed'"
    desk.wait_for("ann", f"pgrep -f '^sh -c echo asks' || {has_ended}")
    assert f"{folder} doesn't answer on g2" in desk.run("ann", f"grid status {reader}")
    lab.server.run("root", "systemctl start nfs-server")
    assert desk.run("ann", f"grid result {reader}") == "asks"
    desk.wait_for("ann", f"[ $(grep -c 3 {folder}/starts) -ge 2 ]")
    lab.bench.run("ann", "pkill -9 -f '[c]li.* join'")
    last = desk.run("ann", f"{submit} --after {array} -- make -s -j 3; touch gate")
    assert desk.run("ann", f"grid wait {last} && cat {folder}/sum").split() == [*"112123"]
    assert desk.run("ann", f"grep -v 3 {folder}/starts").split() == ["1", "2"]
    assert "the item '3' was run again" in desk.attempt("ann", f"grid logs {array}").err


def test_the_automounters_folders_stay_read_only(lab):
    desk = lab.desk
    desk.run("ann", "mkdir /nfs/v3/set; echo original > /nfs/v3/set/raw")
    desk.write("root", "/etc/auto.master", "/data /etc/auto.data")
    desk.write("root", "/etc/auto.data", "* -fstype=nfs,vers=3 g1:/srv/nfs/v3/&")
    desk.run("root", "modprobe autofs4 || true; systemctl start autofs")
    lab.join(desk, "ann", "--share /data")
    script = "cat /data/set/raw; echo changed > /data/set/raw; chmod 0 /data/set/raw; true"
    done = desk.attempt("ann", f"grid submit -- sh -c '{script}'")
    assert desk.run("ann", "cat /nfs/v3/set/raw") == "original"
    assert (done.out, done.err.count("Read-only file system")) == ("original\n", 2), done.err


def test_one_home_on_nfs_serves_two_machines_with_local_temporary_folders(lab):
    script = """
import os, tempfile, grid

def work():
    with tempfile.TemporaryDirectory() as folder:
        log = open(f"{folder}/log", "w")
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write(open("input").read() * 500_000)
    os.replace(file.name, os.uname().nodename)

for tag in ("g2", "g3"):
    grid.options(tags=[tag]).submit(work).result()
"""
    lab.desk.write("eve", "job/job.py", script)
    for guest in (lab.desk, lab.bench):
        lab.join(guest, "eve")
    done = lab.desk.run("eve", "cd job; echo abc > input; grid submit job.py; stat -c %s g2 g3")
    assert done.split() == ["2000000"] * 2


def test_a_service_finishes_its_job_after_a_reboot_and_a_power_cut(lab):
    desk = lab.desk
    desk.run("root", "loginctl enable-linger bob")
    desk.write("bob", "project/item.sh", f"echo $1 > out$1; {WAITING}")
    lab.join(desk, "bob", "--share ~/project:rw", how="--service")
    job = desk.run("bob", "cd project; grid submit -d --in-place -j 1 --array 1-4 -- sh item.sh")
    desk.wait_for("bob", "grep -qs 3 project/starts")
    desk.cut_power()
    desk.power_on()
    desk.wait_until_up()
    desk.wait_for("bob", f"grid status {job} | grep -q 'is running on'")
    desk.restart()
    desk.wait_for("bob", "grid status > /dev/null")
    assert desk.run("bob", f"touch project/gate; grid result {job}").split() == [*"1234"]
    assert desk.run("bob", "cd project; cat out?; grep -ao '[124]' starts").split() == [*"1234124"]


def test_a_service_limits_memory_and_counts_its_quota_of_processor_time(lab):
    script = """
import grid

try:
    grid.submit(lambda: len([b"x" * 10**7 + bytes(n) for n in range(200)])).result()
except (grid.MemoryExceeded, MemoryError):
    print("stopped", sum(grid.map(abs, range(1000))))
"""
    bench = lab.bench
    bench.run("root", "loginctl enable-linger ann")
    bench.write("ann", "hungry/job.py", script)
    lab.join(bench, "ann", "--memory 200M", how="--service")
    bench.run("ann", "systemctl --user set-property --runtime peergrid CPUQuota=50%")
    assert bench.run("ann", "cd hungry; grid submit job.py") == "stopped 499500"
    notes = bench.attempt("ann", "grid doctor").out
    assert ("before Linux 5.14" in notes) == (lab.kernel == "5.10")


@pytest.mark.parametrize("kind", ["ext4", "xfs", "btrfs"])
def test_large_inputs_arrive_whole(lab, kind):
    desk, disk = lab.desk, "/home/ann/.local"
    make = f"truncate -s 3G /{kind}.img; mkfs.{kind} -q /{kind}.img; modprobe loop"
    desk.run("root", f"{make}; mkdir -p {disk}; mount -o loop /{kind}.img {disk}; chown ann {disk}")
    try:
        lab.join(desk, "ann")
        fill = "for n in 1 2; do yes $n | head -c 35M > data/$n; done"
        expected = desk.run("ann", f"mkdir -p large/data; cd large; {fill}; cksum data/*")
        command = "grid submit --file data -- sh -c 'cksum data/*'"
        assert desk.run("ann", f"cd large; {command}") == expected
    finally:
        lab.reset()
        desk.run("root", f"umount --lazy {disk}; rm -r /{kind}.img {disk}")


def test_jobs_run_without_user_namespaces(lab):
    bench = lab.bench
    bench.run("root", "sysctl user.max_user_namespaces=0")
    try:
        lab.join(bench, "bob")
        assert "user.max_user_namespaces=10000" in bench.attempt("bob", "grid doctor").out
        assert bench.run("bob", "grid submit --array 1-2 -- echo").split() == ["1", "2"]
    finally:
        bench.run("root", "sysctl user.max_user_namespaces=10000")
