"""The calls that are made in a shell job run on the whole grid, with the results of a run at home.

Most scripts here first occupy the shell's only core. Whatever ends meanwhile has run elsewhere.
"""

from __future__ import annotations

import textwrap
import time

import pytest

from tests.doubles.nvidia import Card
from tests.doubles.packages import wheel
from tests.e2e.gpus.stations import ON_LINUX, Station, colleague
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.shells.desks import Desk, Shell, desk_in, piped
from tests.e2e.shells.test_packages import RUNS_CELL
from tests.e2e.shells.test_ports import free_port

pytestmark = pytest.mark.slow

PRELUDE = """
import contextlib, os, sys, time
import grid

def hold():
    open("held", "w").close()
    while os.path.exists("held"):
        time.sleep(0.01)

@contextlib.contextmanager
def core_taken():
    future = grid.options(pure=False).submit(hold)
    while not os.path.exists("held"):
        time.sleep(0.01)
    yield
    os.remove("held")
    future.result()

def is_in_shell():
    return "GRID_SHELL_CALLS" in os.environ

def offered_first(function, items):
    "Map over the items, and free the shell's core only once the grid has turned the calls down."
    with core_taken():
        results = grid.map(function, items)
        while f"calls of {function.__name__} stay" not in open(os.environ["NOTES"]).read():
            time.sleep(0.01)
    return list(results)
"""


def run(laptop: Peer, text: str, *options: str, before: str = "true") -> tuple[str, str]:
    """Run a script in a new shell, and return its stdout and its stderr."""
    (laptop.folder / "main.py").write_text(PRELUDE + textwrap.dedent(text))
    line = (
        f'{before}; export NOTES=$(mktemp); python main.py 2>"$NOTES"; status=$?; '
        'cat "$NOTES" >&2; rm "$NOTES"; exit $status'
    )
    done = piped(laptop, "--file", "*.py", *options, "--", "sh", "-c", line)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode(), done.stderr.decode()


def test_every_kind_of_call_runs_outside_the_shell(desk: Desk) -> None:
    out, err = run(
        desk.laptop,
        """
        import zoneinfo

        def store_scratch():
            (path := grid.scratch()).write_text("rows")
            return grid.store(path, move=True)

        def square(n):
            print("task", n)
            return n * n, is_in_shell()

        def pair(n):
            return n * n, is_in_shell()

        expected = [(n * n, False) for n in range(5)]
        with grid.connect() as connection, core_taken():
            assert list(grid.map(square, range(5))) == expected
            assert grid.submit(sum, grid.submit(pair, 3)).result() == 9
            with grid.Executor() as executor:
                assert list(executor.map(pair, range(5))) == expected
            with grid.Pool() as pool:
                assert pool.map(pair, range(5)) == expected
            table = grid.put(list(range(100_000)))
            assert grid.submit(sum, table).result() == 4999950000
            assert grid.submit(lambda: len(table.get())).result() == 100_000
            assert grid.submit(lambda: grid.put("made elsewhere")).result().get() == "made elsewhere"
            large = os.urandom(3 << 20)
            assert grid.submit(bytes.upper, large).result() == large.upper()
            assert grid.slots() >= 4
            assert grid.submit(store_scratch).result().read_bytes() == b"rows"
            # A library reads files that belong to Python's installation.
            assert grid.submit(lambda: str(zoneinfo.ZoneInfo("UTC"))).result() == "UTC"
        assert grid.options(pure=False).submit(store_scratch).result().read_bytes() == b"rows"
        """,
    )
    assert out.splitlines() == [f"task {n}" for n in range(5)]
    assert "stay on" not in err


def test_tasks_get_the_shells_code_packages_and_variables(desk: Desk, tmp_path_factory) -> None:
    (desk.laptop.folder / "model.py").write_text("def predict(n):\n    return n + 1\n")
    wheel(desk.laptop.folder, "gridlate", "VALUE = 41")
    out, _ = run(
        desk.laptop,
        """
        import importlib, model

        def look(_):
            import gridlate
            return gridlate.VALUE, os.environ["COLOUR"], os.environ["SIZE"]

        os.environ["SIZE"] = "large"
        with core_taken():
            print(*grid.map(model.predict, range(3)))
            with open("model.py", "w") as file:
                file.write("def predict(n):\\n    return n + 1000\\n")
            importlib.reload(model)
            print(*grid.map(model.predict, range(3)))
            print(*grid.submit(look, 0).result())
        print(grid.options(pure=False).submit(model.predict, 5).result())
        """,
        "--file",
        "*.whl",
        before="pip install -q --no-index ./*.whl; export COLOUR=red",
    )
    assert out.splitlines() == ["1 2 3", "1000 1001 1002", "41 red large", "1005"]


def test_calls_that_use_the_shells_files_have_the_results_of_a_serial_run(desk: Desk) -> None:
    out, _ = run(
        desk.laptop,
        """
        import glob, pathlib, shutil, sqlite3, subprocess, tempfile

        pathlib.Path("data").mkdir()
        for n in range(6):
            pathlib.Path(f"data/{n}.txt").write_text("x" * n)
        outside = pathlib.Path(tempfile.mkdtemp())
        (outside / "flag").touch()
        home = pathlib.Path.home() / f".settings-{os.getpid()}"
        home.write_text("mine")

        def read(n):
            return len(open(f"data/{n}.txt").read().strip("\\0"))
        def append(n):
            with open("log.txt", "a") as log:
                log.write(str(n))
        def by_program(n):
            return subprocess.run(["cat", f"data/{n}.txt"], capture_output=True).stdout.count(b"x")
        def by_c_code(n):
            with sqlite3.connect("file:rows.db", uri=True) as database:
                database.execute("create table if not exists t(n)")
                return database.execute("insert into t values (?)", [n]).lastrowid
        def by_absolute_path(n):
            return (outside / "flag").exists()
        def by_c_code_outside(n):
            sqlite3.connect(f"file:{outside}/{n}.db", uri=True).execute("create table t(n)")
        def in_home(n):
            return os.path.exists(os.path.expanduser(f"~/{name}"))
        def temporary(n):
            pathlib.Path(tempfile.gettempdir(), f"part-{name}-{n}").write_text("kept")
        def own_path(n):
            return os.path.abspath("data")
        def names(n):
            return len(glob.glob("data/*")), os.path.getsize(f"data/{n}.txt"), is_in_shell()

        name = home.name
        print(offered_first(read, range(6)))
        offered_first(append, range(6))
        print(open("log.txt").read())
        print(offered_first(by_program, range(6)))
        print(offered_first(by_c_code, range(6)))
        print(set(offered_first(by_absolute_path, range(6))), set(offered_first(in_home, range(6))))
        offered_first(by_c_code_outside, range(6))
        print(len([*outside.glob("*.db")]))
        shutil.rmtree(outside)
        offered_first(temporary, range(6))
        parts = [*pathlib.Path(tempfile.gettempdir()).glob(f"part-{name}-*")]
        print(len(parts), set(offered_first(own_path, range(6))) == {os.path.abspath("data")})
        for path in home, *parts:
            path.unlink()
        with core_taken():
            print(list(grid.map(names, range(2))))
        """,
    )
    assert out.splitlines() == [
        "[0, 1, 2, 3, 4, 5]",
        "012345",
        "[0, 1, 2, 3, 4, 5]",
        "[1, 2, 3, 4, 5, 6]",
        "{True} {True}",
        "6",
        "6 True",
        "[(6, 0, False), (6, 1, False)]",
    ]
    assert (desk.laptop.folder / "log.txt").read_text() == "012345"


def test_calls_stay_in_a_folder_with_a_link_that_leads_out(desk: Desk) -> None:
    out, _ = run(
        desk.laptop,
        """
        import shutil, tempfile

        def append(n):
            with open("linked/log.txt", "a") as log:
                log.write(str(n))

        os.symlink(tempfile.mkdtemp(), "linked")
        offered_first(append, range(6))
        print(open("linked/log.txt").read())
        shutil.rmtree(os.readlink("linked"))
        os.remove("linked")
        """,
    )
    assert out == "012345\n"


@ON_LINUX
def test_calls_stay_if_they_write_shared_memory_or_carry_a_login(desk: Desk) -> None:
    out, _ = run(
        desk.laptop,
        """
        def save(n):
            with open(os.path.join("/dev", "shm", f"{name}-{n}"), "w") as file:
                file.write(str(n))
        def connect(n):
            return len(url)

        name = f"part-{os.urandom(8).hex()}"
        offered_first(save, range(4))
        for n in range(4):
            os.remove(f"/dev/shm/{name}-{n}")
        url = os.environ["DATABASE_URL"]
        print(set(offered_first(connect, range(4))))
        """,
        before="export DATABASE_URL=postgresql://ann$(echo :)tulip42@db/x",
    )
    assert out == "{29}\n"


def test_a_process_that_dies_before_its_greeting_blocks_no_other(desk: Desk) -> None:
    out, _ = run(
        desk.laptop,
        """
        import socket
        from grid.ipc.control_client import socket_address

        with socket.socket(socket.AF_UNIX) as server:
            with socket_address(os.environ["GRID_SHELL_CALLS"]) as address:
                server.connect(address)
            os.close(socket.recv_fds(server, 1, 1)[1][0])
        print(grid.submit(abs, -3).result())
        """,
    )
    assert out == "3\n"


def test_secrets_reach_the_tasks_but_no_machines_disk(desk: Desk) -> None:
    typed, later = "typed-" + "7f3a9c1e", "later-" + "5b8d2e4f"
    out, _ = run(
        desk.laptop,
        f"""
        TOKEN = os.environ["API_TOKEN"]

        def captured(n):
            return len(TOKEN)
        def set_later(n):
            return len(os.environ["OTHER_TOKEN"])
        def looked_up(n):
            return len(os.environ.get("API_TOKEN", ""))

        print(set(offered_first(captured, range(4))), set(grid.map(looked_up, range(400))))
        os.environ["OTHER_TOKEN"] = "{later[::-1]}"[::-1]
        print(set(offered_first(set_later, range(4))))
        """,
        before=f"export API_TOKEN={typed[:6]}$(echo {typed[6:]})",
    )
    assert out.splitlines() == ["{14} {14}", "{14}"]
    for peer in desk.grid.peers:
        for path in filter(lambda each: each.is_file(), peer.home.rglob("*")):
            if "workspaces" not in path.parts:
                assert typed.encode() not in path.read_bytes(), path
                assert later.encode() not in path.read_bytes(), path


def test_call_that_reads_a_long_exported_value_stays_in_the_shell(desk: Desk) -> None:
    out, _ = run(
        desk.laptop,
        """
        def look(n):
            time.sleep(0.01)
            return os.getenv("STRIPE"), is_in_shell()

        print(*set(grid.map(look, range(400))))
        """,
        before="export STRIPE=made-up-2027",
    )
    assert out == "('made-up-2027', True)\n"


def test_a_secret_of_the_job_is_read_elsewhere_but_not_returned_from_there(grid: Grid) -> None:
    _, laptop, station = desk_in(grid)
    assert station("trust", laptop.id).status == 0
    out, _ = run(
        laptop,
        """
        def whole(n):
            return os.environ["API_TOKEN"]

        def printed(n):
            print(os.environ["API_TOKEN"], file=sys.stderr)

        offered_first(printed, range(4))
        with core_taken():
            print(grid.submit(lambda: len(os.environ["API_TOKEN"])).result())
        print(*set(offered_first(whole, range(4))))
        """,
        "--env",
        "API_TOKEN=sealed-4c1d9e7a",
    )
    assert out == "15\nsealed-4c1d9e7a\n"


def test_calls_use_the_shells_cores_while_the_grid_is_full(grid: Grid) -> None:
    laptop = desk_in(grid, slots=2).laptop
    out, _ = run(
        laptop,
        """
        def meet(n):
            open(f"here-{n}", "w").close()
            while not os.path.exists(f"here-{1 - n}"):
                time.sleep(0.01)
            return n

        print(list(grid.map(meet, range(2))), sum(grid.map(abs, range(1000))))
        """,
        "--cpus",
        "2",
    )
    assert out == "[0, 1] 499500\n"


def test_an_error_is_raised_as_at_home_and_in_process_stays_in_process(desk: Desk) -> None:
    out, _ = run(
        desk.laptop,
        """
        import subprocess
        results = grid.map(lambda n: 6 // n, [3, 0, 2], return_exceptions=True)
        print(*(type(each).__name__ for each in results), flush=True)
        own = "import grid, os; print(grid.submit(os.getpid).result() == os.getpid())"
        subprocess.run([sys.executable, "-c", own], env=os.environ | {"GRID_IN_PROCESS": "1"})
        subprocess.run("grid status 2>&1", shell=True, env=os.environ | {"GRID_HOME": "none"})
        """,
        "--name",
        "study",
    )
    assert out.splitlines()[:2] == ["int ZeroDivisionError int", "True"]
    assert "you are in the job study on ws" in out
    assert "grid join" not in out


def test_calls_keep_a_shell_in_use_and_end_with_their_process(desk: Desk) -> None:
    laptop = desk.laptop
    (laptop.folder / "main.py").write_text(
        PRELUDE + "def nap(n):\n    time.sleep(1000)\n"
        "with core_taken():\n    list(grid.map(nap, range(2)))\n"
    )

    def naps() -> int:
        return laptop("tasks", job).out.count("nap")

    line = "python main.py & echo $! > pid; wait; sleep 1000"
    with Shell(laptop, "shell", "--idle-timeout", "8s", "--", "sh", "-c", line) as shell:
        job = shell.job
        until(lambda: naps() == 2, "the job lists the calls")
        time.sleep(10)
        assert laptop.show(job)["state"] == "running"
        piped(laptop, job, "--", "sh", "-c", "kill -9 $(cat pid)")
        until(lambda: not naps(), "the calls end")
        assert shell.finish() == 124


@ON_LINUX
def test_only_the_calls_that_may_use_the_shells_card_stay_with_it(grid: Grid) -> None:
    laptop = colleague(grid, Station(grid, "desk", Card(), Card()).start())
    script = """
        def card(_):
            return os.environ.get("CUDA_VISIBLE_DEVICES", "")

        own = card(0)
        with core_taken():
            others = grid.options(gpus=1).submit(card, 0).result()
            print(bool(others), others != own, repr(grid.options(gpus=0).submit(card, 0).result()))
        print(set(grid.map(card, range(500))) == {own})
    """
    out, err = run(laptop, script, "--gpus", "1")
    assert out == "True True ''\nTrue\n"
    assert "the calls of card stay on this shell's 1 core, because they may use the shell's" in err
    out, err = run(laptop, script)
    assert out == "True True ''\nTrue\n"
    assert "ask for GPUs or tags that this shell lacks" in err


def lab(grid: Grid, helpers: int) -> tuple[Peer, Peer, list[Peer]]:
    """Return a laptop, a second machine of its owner, and helpers beside the host `ws`."""
    _, laptop, station = desk_in(grid, "--tag", "host", slots=1)
    invite = laptop("invite", "--json", "--same-owner").json["invite"]
    others = [grid.home(f"helper{n}").start(station.invite, slots=2) for n in range(helpers)]
    tablet = grid.home("tablet").start("--no-work", invite)
    until(lambda: len(station.status()["peers"]) == helpers + 3, "the peers see each other")
    return laptop, tablet, others


SURVIVES = """
import time, grid

def square(n):
    time.sleep(0.05)
    return n * n, grid.context().peer_name

def survive(helpers):
    futures = []
    def add(count):
        futures.extend(grid.submit(square, len(futures)) for _ in range(count))
    while not helpers <= {future.result()[1] for future in futures}:
        add(20)
    add(100)
    open("ready", "w").close()
    while not os.path.exists("killed"):
        add(5)
        futures[-50].result()
    add(40)
    return all(future.result()[0] == n * n for n, future in enumerate(futures))
"""


def until_file(peer: Peer, job: str, name: str) -> None:
    until(lambda: not piped(peer, job, "--", "test", "-e", name).returncode, f"{name} exists")


@pytest.mark.clocks("failures")
def test_calls_go_on_elsewhere_without_the_laptop_a_helper_and_the_leader(grid: Grid) -> None:
    laptop, tablet, helpers = lab(grid, 3)
    ending = (
        "with core_taken():\n    is_exact = survive({'helper0', 'helper1', 'helper2'})\n"
        "open('exact' if is_exact else 'wrong', 'w').close()\ntime.sleep(1000)\n"
    )
    (laptop.folder / "main.py").write_text(PRELUDE + SURVIVES + ending)
    with Shell(laptop, "shell", "--tag", "host", "--", "python", "main.py") as shell:
        job = shell.job
        until_file(laptop, job, "ready")
        leader = laptop.show(job)["leader"]
        laptop.kill()
    next((each for each in helpers if each.id.startswith(leader)), helpers[0]).kill()
    until(lambda: not piped(tablet, job, "--", "touch", "killed").returncode, "the shell answers")
    until_file(tablet, job, "exact")


@pytest.mark.clocks("failures")
def test_calls_go_on_while_the_shells_own_machine_takes_the_job_over(grid: Grid) -> None:
    _, laptop, station = desk_in(grid, slots=3)
    ending = "with core_taken():\n    open(str(survive({'ws'})), 'w').close()\ntime.sleep(1000)\n"
    (laptop.folder / "main.py").write_text(PRELUDE + SURVIVES + ending)
    with Shell(laptop, "shell", "--", "python", "main.py") as shell:
        job = shell.job
        until_file(laptop, job, "ready")
        laptop.stop()
    until(lambda: station.show(job)["leader"] == station.id, "the host leads")
    laptop.start()
    until(lambda: not piped(laptop, job, "--", "touch", "killed").returncode, "the shell answers")
    until_file(laptop, job, "True")


@pytest.mark.full
@pytest.mark.clocks("failures")
def test_a_jupyter_kernel_commands_the_grid_while_its_laptop_is_off(grid: Grid) -> None:
    """This needs the package index."""
    laptop, tablet, helpers = lab(grid, 2)
    (laptop.folder / "model.py").write_text("def predict(n):\n    return n + 1\n")
    (laptop.folder / "rows.csv").write_text("n\n" + "".join(f"{n}\n" for n in range(1000)))
    port = free_port()
    packages = "jupyter-server", "ipykernel", "joblib", "dask", "datafusion", "pandas"
    options = [word for name in packages for word in ("--with", name)]
    server = (
        "jupyter",
        "server",
        "--allow-root",
        f"--port={port}",
        "--IdentityProvider.token=secret",
    )
    with Shell(laptop, "shell", "--tag", "host", *options, "--", *server) as shell:
        job = shell.job
        shell.see("is running at")
        assert laptop("put", "rows.csv", "grid://rows.csv").status == 0

        def cell(text: str) -> str:
            words = "python", "-c", RUNS_CELL, str(port), textwrap.dedent(text)
            done = piped(tablet, job, "--", *words)
            return done.stdout.decode() + done.stderr.decode()

        cell(PRELUDE + SURVIVES + "import importlib, model, threading")
        predict = "with core_taken(): print(*grid.map(model.predict, range(3)))"
        assert "1 2 3" in cell(predict)
        (laptop.folder / "model.py").write_text("def predict(n):\n    return n + 1000\n")
        until(lambda: "1000" in cell("print(open('model.py').read())"), "the edit arrives")
        assert "1000 1001 1002" in cell(f"importlib.reload(model)\n{predict}")
        said = cell(
            """
            import dask, joblib
            with core_taken():
                with joblib.parallel_config(backend="grid"):
                    print("joblib", joblib.Parallel(-1)(joblib.delayed(abs)(-n) for n in range(3)))
                print("dask", dask.delayed(sum)([dask.delayed(abs)(-4)]).compute(scheduler="grid"))
                import pandas
                print("pandas", grid.submit(lambda: int(pandas.Series([1, 2]).sum())).result())
            for table in "rows.csv", "grid://rows.csv":
                print(table, grid.sql(f"select sum(n) as s from '{table}'").to_arrow().to_pylist())
            """
        )
        assert said.splitlines()[:3] == ["joblib [0, 1, 2]", "dask 4", "pandas 3"], said
        assert said.count("[{'s': 499500}]") == 2, said
        cell(
            """
            def study():
                open("exact" if survive({"helper0", "helper1"}) else "wrong", "w").close()
            threading.Thread(target=study).start()
            """
        )
        until_file(laptop, job, "ready")
        laptop.kill()
    helpers[0].kill()
    until(lambda: not piped(tablet, job, "--", "touch", "killed").returncode, "the shell answers")
    until_file(tablet, job, "exact")
