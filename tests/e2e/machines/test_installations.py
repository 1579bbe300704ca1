"""Real peers install packages only for jobs that need them there, and go on with other jobs."""

import threading
from contextlib import ExitStack

import pytest

from tests.doubles.packages import serve, wheel
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import runs, until
from tests.e2e.survival import jobs

pytestmark = pytest.mark.slow

MAP = "import grid\nprint(sum(grid.map(abs, range(4))))"


class Lab:
    """Starts peers that each reach the index through a proxy, which can hold `large` back."""

    def __init__(self, grid, stack):
        self._grid, self._stack = grid, stack
        self._public = stack.enter_context(serve(grid.root / "public"))
        self._proxies = {}
        self.released = threading.Event()
        for name in ("large", "small", "third"):
            wheel(self._public.folder, name)

    def _variables(self, name):
        cache = str(self._grid.root / f"{name}-cache")
        return {"UV_DEFAULT_INDEX": self._public.url, "UV_CACHE_DIR": cache}

    def start(self, *words, slots=1, holds=True, **variables):
        peer = self._grid.home()
        proxy = self._proxies[peer] = self._stack.enter_context(serve(self._public.folder))
        proxy.held = {"large": self.released} if holds else {}
        variables |= self._variables(peer.home.name) | {"UV_HTTP_TIMEOUT": "3600"}
        variables |= {"HTTP_PROXY": proxy.url.removesuffix("/simple"), "NO_PROXY": ""}
        peer.wrapper = ["env", *map("=".join, variables.items())]
        return peer.start(*words, slots=slots)

    def submit(self, peer, text, *words):
        return peer("submit", *words, peer.script(text), **self._variables("user"))

    def detached(self, peer, text, *words):
        """Queue a job whose script only `peer` may run, and return its id."""
        done = self.submit(peer, text, "-d", "--script-on", "here", "--replicas", "1", *words)
        assert done.status == 0, done.err
        return done.out.strip()

    def has_asked(self, peer, package):
        return any(package in path for path in self._proxies[peer].requests)

    def await_large(self, peer):
        until(lambda: self.has_asked(peer, "large"), "the peer asks for the large package")


@pytest.fixture
def lab(grid):
    with ExitStack() as stack:
        yield Lab(grid, stack)


def installed(peer):
    return sorted(path.stem for path in peer.home.glob("envs/*/lib/*/site-packages/[!_]*.py"))


def cancel(peer, job):
    assert peer("cancel", job).status == 0


def test_installation_ends_with_its_job(lab):
    peer = lab.start(slots=2)
    job = lab.detached(peer, MAP, "--with", "large")
    lab.await_large(peer)
    cancel(peer, job)
    runs(lab.submit(peer, MAP, "--with", "small"), "6\n")
    assert installed(peer) == ["small"]


def test_installation_goes_on_for_another_job_with_the_same_packages(lab):
    peer = lab.start(slots=2)
    first, second = (lab.detached(peer, MAP, "--with", "large") for _ in range(2))
    lab.await_large(peer)
    until(lambda: "install" in peer("explain", second).out, "the second job waits too")
    building = list(peer.home.glob("envs/*-*.tmp"))
    cancel(peer, first)
    runs(peer.job(MAP), "6\n")
    assert building
    assert all(folder.exists() for folder in building)
    lab.released.set()
    runs(peer("result", second), "6\n")


def test_helper_drops_the_early_installations_of_jobs_that_have_ended(lab, tmp_path):
    leader = lab.start(slots=2, holds=False)
    helper = lab.start(leader.invite)
    jobs.see_each_other([leader, helper])
    gate = Gate(tmp_path / "gate")
    options = "--as-is", *gate.options, "--with"
    running = lab.detached(leader, GATE + "gate()", *options, "large")
    lab.await_large(helper)
    waiting = lab.detached(leader, GATE + "gate(2)", *options, "third")
    until(lambda: len(list(helper.home.glob("envs/*.used"))) == 2, "the helper hears of both")
    cancel(leader, waiting)
    runs(helper.job(MAP), "6\n")
    gate.open()
    runs(leader("result", running), "")
    runs(lab.submit(helper, MAP, "--with", "small"), "6\n")
    assert installed(helper) == ["small"]
    assert not lab.has_asked(helper, "third")


def test_helper_that_stops_working_drops_its_early_installation(lab, tmp_path):
    leader = lab.start(holds=False)
    helper = lab.start(leader.invite)
    gate = Gate(tmp_path / "gate")
    lab.detached(leader, GATE + "gate()", "--as-is", *gate.options, "--with", "large")
    lab.await_large(helper)
    assert helper("set", "--no-work").status == 0
    until(lambda: not list(helper.home.glob("envs/*.tmp")), "the installation ends")
    assert installed(helper) == []


def test_helper_without_the_folder_of_a_job_installs_nothing(lab, grid, tmp_path):
    leader = lab.start("--share", f"{grid.root}/peer0-work:rw", holds=False)
    helper = lab.start(leader.invite, holds=False, GRID_SHARE="")
    gate = Gate(leader.folder / "gate")
    options = "--as-is", "--in-place", *gate.options, "--with", "large"
    job = lab.detached(leader, GATE + "gate()", *options)
    until(
        lambda: "--share" in leader("explain", job).out, "the helper says that it lacks the folder"
    )
    runs(lab.submit(helper, MAP, "--with", "small"), "6\n")
    assert not lab.has_asked(helper, "large")
    gate.open()
    runs(leader("result", job), "")


def test_job_that_installs_lends_its_slot_to_those_that_need_not(lab):
    peer = lab.start()
    runs(lab.submit(peer, MAP, "--with", "small"), "6\n")
    first = lab.detached(peer, MAP, "--with", "large")
    lab.await_large(peer)
    second = lab.detached(peer, MAP, "--with", "large")
    runs(peer.job(MAP), "6\n")
    for options in ((), ("--with", "small")):
        runs(peer("result", lab.detached(peer, MAP, *options)), "6\n")
    lab.released.set()
    for job in (first, second):
        runs(peer("result", job), "6\n")


def test_clean_removes_only_the_environments_that_no_job_needs(lab):
    peer = lab.start(slots=2)
    runs(lab.submit(peer, MAP, "--with", "small"), "6\n")
    ended = peer("jobs", "--json").json["jobs"][0]["id"]
    runs(lab.submit(peer, MAP, "--with", "third"), "6\n")
    assert peer("status", peer.id, "--json").json["disk"]["environments"] > 0
    assert peer("pause").status == 0
    queued = lab.submit(peer, "", "-d", "--with", "third", "--resumable").out.strip()
    assert queued

    # An environment is in use until its packages are compiled.
    until(lambda: peer("clean").status == 0 and installed(peer) == ["third"], "one is removed")
    assert peer("resume").status == 0
    assert peer("wait", queued).status == 0
    runs(peer("result", ended), "6\n")
    until(lambda: peer("clean").status == 0 and not installed(peer), "the other is removed")
    assert "No environment or cache is unused" in peer("clean").err
