"""Tests the page and the report in headless Chromium. All tests share one browser.

The live page is served by `grid ui` beside a real peer. The timeline's tests draw made-up traces,
so that they don't depend on the machine's speed. Every page must make no foreign request, open no
alert and log no error.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from cli.trace.reading import without_queue
from cli.ui.job_view import job_view
from cli.ui.report import report_html
from grid.protocol.reports import trace
from grid.protocol.reports.trace import Task
from tests import PATIENCE_S
from tests.cli.watching.browser import CHROMIUM, NO_CHROMIUM, chromium
from tests.cli.watching.made_traces import MadeJob, id_of, us
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Command, Grid, Peer
from tests.program import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason=NO_CHROMIUM)]

HOSTILE = "</script><!--<img src=x onerror=alert(1)>\"'&amp;"
HOSTILE_FILE = "<img src=x onerror=alert(1)>.html"
HOSTILE_JOB = f"""
import sys, grid
HOSTILE = {HOSTILE!r}
def work(text):
    if text == HOSTILE:
        raise ValueError(text)
work.__name__ = work.__qualname__ = HOSTILE
print(HOSTILE + "x" * 500)
sys.stderr.buffer.write(b"\\xff\\x1b[31m" + HOSTILE.encode() + b"\\n")
open({HOSTILE_FILE!r}, "w").write("<script>alert(1)</script>")
try:
    list(grid.map(work, ["harmless", HOSTILE]))
except ValueError:
    pass
"""
WAITING_JOB = f"""{GATE}
import grid
def wait(number):
    gate(number)
print("\\n".join(f"line {{n}}" for n in range(100)), flush=True)
list(grid.map(wait, [0, 1]))
print("later", flush=True)
list(grid.map(wait, [2]))
"""
SAVING_JOB = """
import time
open("state", "w").write("saved")
time.sleep(3600)
"""
NARROW_AND_DARK = {"viewport": {"width": 360, "height": 700}, "color_scheme": "dark"}
Open = Callable[..., Page]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=PATIENCE_S * 1000)
    with chromium() as started:
        yield started


@pytest.fixture
def open_page(browser: Browser) -> Iterator[Open]:
    """A function that opens a URL. `refused` allows the errors that Chromium logs for requests."""
    faults: list[str] = []

    def open_(url: str, refused: bool = False, **options: Any) -> Page:
        page = browser.new_context(**options).new_page()
        page.set_default_timeout(PATIENCE_S * 1000)
        own = url.partition("#")[0]

        def check(is_fine: bool, text: str) -> None:
            faults.extend([] if is_fine else [text])

        page.on("request", lambda request: check(request.url.startswith(own), request.url))
        page.on("console", lambda log: check(refused and "load resource" in log.text, log.text))
        page.on("pageerror", lambda error: faults.append(str(error.stack)))
        page.on("dialog", lambda dialog: (faults.append(dialog.message), dialog.dismiss()))
        page.goto(url)
        return page

    yield open_
    for context in browser.contexts:
        context.close()
    assert faults == []


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    with Grid(tmp_path_factory.mktemp("page")) as grid:
        yield grid.home().start("--name", HOSTILE)


@pytest.fixture(scope="module")
def hostile_job(peer: Peer) -> str:
    job = peer.detached(HOSTILE_JOB, "--name", HOSTILE)
    assert peer("wait", job).status == 0
    return job


def serve(peer: Peer) -> tuple[Command, str]:
    """Start `grid ui`, and return it with its link."""
    server = peer.begin("ui", "--no-open", "--json")
    return server, json.loads(server.lines_until("stdout", "url"))["url"]


def section(page: Page, title: str) -> Any:
    return page.locator(f'section[data-key="{title}"]')


def assert_fits_the_window(page: Page) -> None:
    assert page.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0


def assert_shows_the_hostile_job(page: Page) -> None:
    expect(page.locator("h1")).to_have_text(HOSTILE)
    expect(page.locator("#legend")).to_contain_text(HOSTILE)
    expect(page.locator("#summaries")).to_contain_text(f"{HOSTILE}: ")
    expect(section(page, "Stages")).to_contain_text(HOSTILE)
    expect(section(page, "Failed tasks").locator("pre").first).to_contain_text(f"Error: {HOSTILE}")
    expect(page.get_by_label("stdout")).to_contain_text(HOSTILE)
    expect(page.get_by_label("stderr")).to_contain_text(f"\ufffd{HOSTILE}")
    expect(section(page, "Files")).to_contain_text(HOSTILE_FILE)
    page.locator("#plot").press("ArrowDown")
    expect(page.locator("#details")).to_contain_text(f"{HOSTILE} led the job")
    assert page.locator("img").count() == 0
    assert_fits_the_window(page)


# ---- beside a real peer ----


def test_hostile_text_stays_text_on_a_narrow_dark_page(
    open_page: Open, peer: Peer, hostile_job: str
) -> None:
    page = open_page(serve(peer)[1], **NARROW_AND_DARK)
    machine = page.locator(".machines li")
    expect(machine).to_contain_text(HOSTILE)
    expect(machine).to_contain_text(re.compile(r"CPU\d+ %Memory.*iB of .*sends .*bit/s"))
    assert "code" not in page.url
    assert_fits_the_window(page)
    page.get_by_role("link", name=HOSTILE).press("Enter")
    assert_shows_the_hostile_job(page)
    with page.expect_download() as download:
        page.get_by_role("button", name=HOSTILE_FILE).press("Enter")
    assert download.value.path().read_text() == "<script>alert(1)</script>"
    page.reload()
    expect(page.locator("h1")).to_have_text(HOSTILE)


def test_hostile_text_stays_text_in_a_report(open_page: Open, peer: Peer, hostile_job: str) -> None:
    assert peer("report", hostile_job, "-o", "report.html").status == 0
    page = open_page((peer.folder / "report.html").as_uri())
    assert_shows_the_hostile_job(page)
    assert page.get_by_role("button").all_inner_texts() == ["\u2212", "+", "Whole job"]
    policy = page.locator("meta[http-equiv]").get_attribute("content")
    assert re.fullmatch(r"default-src 'none'(; [a-z-]+( 'none'| 'sha256-[^']+')+)+", policy)


def test_a_running_job_updates_under_the_reader_and_is_cancelled_by_keyboard(
    open_page: Open, peer: Peer, tmp_path: Path
) -> None:
    gate = Gate(tmp_path / "gate")
    job = peer.detached(WAITING_JOB, "--name", "waiting", *gate.options)
    page = open_page(serve(peer)[1])
    page.get_by_role("link", name="waiting").click()
    expect(section(page, "Running tasks")).to_contain_text("wait 0:1")
    output = page.get_by_label("stdout")
    expect(output).to_contain_text("line 99")
    assert output.evaluate("(box) => box.scrollTop") > 0
    output.focus()
    output.evaluate("""(box) => {
        const text = box.querySelector("pre").firstChild;
        getSelection().setBaseAndExtent(text, 7, text, 13);
        box.scrollTop = 20;
    }""")
    gate.open(1)
    expect(output).to_contain_text("later")
    expect(section(page, "Running tasks")).to_contain_text("wait 1:0")
    expect(output).to_be_focused()
    assert output.evaluate("(box) => [box.scrollTop, String(getSelection())]") == [20, "line 1"]

    page.get_by_role("button", name="Cancel job").press("Enter")
    expect(page.get_by_role("button", name="Keep it running")).to_be_focused()
    page.keyboard.press("Enter")
    assert peer.show(job)["state"] == "running"
    for key in "Enter", "Tab", "Enter":
        page.keyboard.press(key)
    expect(page.locator(".title .badge")).to_have_text("cancelled")


def test_the_page_shows_the_states_and_reasons_of_grid_status(
    open_page: Open, tmp_path: Path
) -> None:
    with Grid(tmp_path) as grid:
        desk = grid.home("desk").start(slots=2)

        def submit(name: str, *words: str) -> None:
            assert desk("submit", "-d", "--name", name, *words).status == 0

        def status() -> dict[str, Any]:
            return {job["name"]: job for job in desk("status", "--json").json["jobs"]}

        assert desk.job("pass", "--name", "ended").status == 0
        script = desk.script(SAVING_JOB)
        submit("running", script, "--seed", "7")
        submit("resumable", "--resumable", script)
        until(lambda: "newest snapshot is" in desk("status", "resumable").out, "the program saves")
        submit("queued", script)
        submit("stuck", "--tag", "big", "--", "true")
        submit("dependent", "--after", "running", script)
        until(lambda: status()["stuck"].get("is_stuck"), "no machine is found to have the tag")
        jobs = status()
        expected = {
            "stuck": ("stuck", jobs["stuck"]["wait_reason"]),
            "resumable": ("running", *jobs["resumable"]["running_on"]),
            "running": ("running", *jobs["running"]["machines"]),
            "queued": (f"queued #{jobs['queued']['place']}", jobs["queued"]["wait_reason"]),
            "dependent": ("waiting", jobs["dependent"]["wait_reason"]),
        }
        phases = [jobs[name]["phase"] for name in expected]
        assert phases[1:] == ["running", "running", "queued", "awaiting-dependencies"]
        assert "big" in jobs["stuck"]["wait_reason"]

        page = open_page(serve(desk)[1])
        listed = section(page, "Jobs")
        expect(listed.get_by_role("link")).to_have_text([*expected])
        states, reasons = zip(*expected.values(), strict=True)
        expect(listed.locator('[data-title="State"]')).to_have_text(states)
        expect(listed.locator('[data-title="Where"]')).to_have_text(reasons)
        expect(listed.locator("code")).to_contain_text([jobs["running"]["arguments"]])
        expect(page.locator(".totals")).to_contain_text("jobs2 and 1 queued, 1 waiting, 1 stuck")
        expect(page.locator("#top h2")).to_contain_text(["Jobs", "Machines", "Ended jobs"])

        for name, (state, _) in expected.items():
            page.get_by_role("link", name=name).click()
            expect(page.locator(".title .badge")).to_have_text(state)
            job = desk("status", name, "--json").json
            assert job["reasons"]
            for each in job["reasons"] + job.get("remarks", []):
                # The age of a snapshot, and the time for which a slot is held, go on growing.
                words = map(re.escape, re.split(r"\d[\d.ms ]*(?= old|$)", each["text"]))
                pattern = re.compile(".+".join(words), re.IGNORECASE)
                expect(page.locator(".reasons")).to_contain_text(pattern)
            if name == "resumable":
                expect(page.locator(".reasons")).to_contain_text("newest snapshot is")
            expect(page.locator("#timeline")).to_be_visible(visible=state == "running")
            page.go_back()


def test_a_job_opens_in_a_second_tab(open_page: Open, peer: Peer, hostile_job: str) -> None:
    page = open_page(serve(peer)[1])
    with page.context.expect_page() as opened:
        page.get_by_role("link", name=HOSTILE).click(button="middle")
    opened.value.bring_to_front()
    expect(opened.value.locator("h1")).to_have_text(HOSTILE)


def test_a_progress_bar_overwrites_its_line(open_page: Open, peer: Peer) -> None:
    output = "first\r\n10 %\r\x1b[K50 %\r100 %\nsecond: 1\rsecond: 2\r"
    assert peer.job(f"print({output!r}, end='')", "--name", "bars").status == 0
    page = open_page(serve(peer)[1])
    page.get_by_role("link", name="bars").click()
    assert page.get_by_label("stdout").text_content() == "first\n100 %\nsecond: 2"


def test_lines_before_a_long_progress_bar_are_shown(open_page: Open, peer: Peer) -> None:
    script = "print('first')\nprint(*(f'step {n}' for n in range(200_000)), sep='\\r')"
    assert peer.job(script, "--name", "long-bar").status == 0
    page = open_page(serve(peer)[1])
    page.get_by_role("link", name="long-bar").click()
    assert page.get_by_label("stdout").text_content() == "first\nstep 199999\n"


def test_a_command_shows_its_output_while_it_runs_and_links_to_its_retry(
    open_page: Open, peer: Peer
) -> None:
    line = "sh -c 'echo begun; exec tail -f /dev/null'"
    assert peer("submit", "-d", "--", *shlex.split(line)).status == 0
    first = peer.show("last")["id"]
    link = serve(peer)[1]
    page = open_page(link, refused=True)
    expect(section(page, "Jobs").locator('[data-title="Job"]')).to_have_text(line)
    page.get_by_role("link", name=line).click()
    expect(page.get_by_label("running command 0:0")).to_contain_text("begun")
    assert peer("cancel", first).status == peer("retry", "-d", first).status == 0
    second = peer.show("last")["id"]
    # The link has been used, but this browser is signed in.
    page = page.context.new_page()
    page.goto(f"{link}&job={first}")
    page.get_by_role("link", name=second[:8]).click()
    expect(page.locator(".heading .faint")).to_contain_text(f"id {second[:8]}")
    page.get_by_role("link", name=first[:8]).click()
    expect(page.locator(".heading .faint")).to_contain_text(f"id {first[:8]}")
    assert peer("cancel", second).status == 0


@pytest.mark.parametrize("width", [700, 900, 1000])
def test_words_stay_whole_and_going_back_keeps_the_position(
    open_page: Open, peer: Peer, width: int
) -> None:
    name = f"preprocess_measurements_{width}.py"
    assert peer.job("pass", "--name", name).status == 0
    page = open_page(serve(peer)[1], viewport={"width": width, "height": 300})
    link = page.get_by_role("link", name=name)
    assert link.evaluate("(link) => link.getClientRects().length") == 1
    assert_fits_the_window(page)
    link.scroll_into_view_if_needed()
    position = page.evaluate("scrollY")
    assert position > 0
    link.click()
    expect(page.locator("h1")).to_have_text(name)
    page.go_back()
    expect(link).to_be_visible()
    assert page.evaluate("scrollY") == position


def test_timeline_leaves_out_the_time_in_the_queue(open_page: Open, tmp_path: Path) -> None:
    job = MadeJob()
    job.span("b", trace.DOWNLOAD, 0, 58)
    job.script(15)
    job.map([10, 10, 10])
    made = job.trace(state="finished", submitted_s=1e9)
    made.lanes = without_queue(made.lanes, 58)
    output, files = {"stdout": "", "stderr": ""}, {"files": [], "total": 0}
    (path := tmp_path / "report.html").write_text(report_html(job_view(made), output, files))
    page = open_page(path.as_uri())
    expect(page.locator("#summaries")).to_contain_text("25 s in all")
    expect(page.locator("#summaries")).not_to_contain_text("change of leader")
    expect(page.locator(".notice.warn")).to_contain_text("60 % of the time")


def test_buttons_pause_this_machine_and_invite_another(open_page: Open, peer: Peer) -> None:
    page = open_page(serve(peer)[1])
    page.get_by_role("button", name="Pause this machine").press("Enter")
    expect(page.get_by_role("button", name="Resume this machine")).to_be_focused()
    assert "paused" in peer.status()["peers"][0]["idle_because"]
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Pause this machine")).to_be_focused()
    invites = len(peer("invite", "--list", "--json").json["invites"])
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("dialog pre")).to_contain_text("grid join")
    assert len(peer("invite", "--list", "--json").json["invites"]) == invites + 1


def test_polling_rests_in_a_hidden_tab_and_stops_for_an_ended_job(
    open_page: Open, peer: Peer, hostile_job: str
) -> None:
    page = open_page(serve(peer)[1])
    expect(page.locator(".machines li")).to_be_visible()
    page.clock.install()
    page.evaluate("""() => {
        const real = fetch;
        window.requests = 0;
        window.fetch = (...words) => (requests++, real(...words));
        Object.defineProperty(document, "hidden", { value: true, configurable: true });
    }""")

    def requests_within_a_minute() -> int:
        page.evaluate("requests = 0")
        page.clock.run_for(60_000)
        return page.evaluate("requests")

    page.get_by_role("link", name=HOSTILE).click()
    expect(page.locator("h1")).to_have_text(HOSTILE)
    page.evaluate("void delete document.hidden")
    assert requests_within_a_minute() == 0
    page.evaluate(
        "void Object.defineProperty(document, 'hidden', {value: true, configurable: true})"
    )
    page.go_back()
    expect(page.locator(".machines li")).to_be_visible()
    assert requests_within_a_minute() == 0
    with page.expect_request("**/api/grid"):
        page.evaluate("delete document.hidden; dispatchEvent(new Event('visibilitychange'))")


def test_a_used_link_a_stopped_peer_and_a_stopped_server_each_get_a_sentence(
    open_page: Open, tmp_path: Path
) -> None:
    with Grid(tmp_path) as grid:
        peer = grid.found()
        server, link = serve(peer)
        page = open_page(link, refused=True)
        expect(page.locator(".machines li")).to_be_visible()
        expect(open_page(link, refused=True).get_by_role("alert")).to_contain_text("has been used")
        peer.stop()
        expect(page.get_by_role("alert")).to_contain_text("grid join")
        server.kill()
        expect(page.get_by_role("alert")).to_contain_text("does not answer. Run grid ui")


# ---- the timeline ----


@pytest.fixture
def job(request: pytest.FixtureRequest) -> MadeJob:
    """A job in which three machines have run tasks for 10 s. A parameter lists other tasks."""
    made = MadeJob()
    made.map(getattr(request, "param", [0.5] * 60))
    return made


@pytest.fixture
def draw(open_page: Open, job: MadeJob, tmp_path: Path) -> Open:
    """A function that opens the report of `job`. `shown` overrides keys of `grid show --json`."""

    def draw_(shown: dict[str, Any] | None = None, **options: Any) -> Page:
        made = job.trace(name="job.py", state="finished", submitted_s=1e9, **shown or {})
        for index, placed in enumerate(made.lanes):
            until_us = max(span.end_us for span in placed.lane.spans)
            made.lanes[index] = placed._replace(lane=replace(placed.lane, until_us=until_us))
        output, files = {"stdout": "", "stderr": ""}, {"files": [], "total": 0}
        path = tmp_path / "report.html"
        path.write_text(report_html(job_view(made), output, files), "utf-8")
        return open_page(path.as_uri(), **options)

    return draw_


def pixels(page: Page, variable: str) -> int:
    """Return how many of the timeline's pixels have one of the colours in page.css."""
    return page.evaluate(
        """(variable) => {
            const { canvas } = timeline;
            const context = new OffscreenCanvas(canvas.width, canvas.height).getContext("2d");
            context.drawImage(canvas, 0, 0);
            const hex = getComputedStyle(canvas).getPropertyValue(variable).slice(1);
            const { data } = context.getImageData(0, 0, canvas.width, canvas.height);
            const view = new DataView(data.buffer);
            const wanted = parseInt(hex + "ff", 16);
            let count = 0;
            for (let at = 0; at < data.length; at += 4) count += view.getUint32(at) === wanted;
            return count;
        }""",
        variable,
    )


def notable_facts(page: Page) -> list[str]:
    return page.evaluate("""timeline.layout.blocks.flatMap(({ name, facts }) =>
        facts.filter((fact) => fact.isNotable).map((fact) => `${name}: ${fact.text}`))""")


def hide_among_short_tasks(job: MadeJob) -> None:
    job.span("b", trace.TASKS, 10, 51, count=1000, function=0, stage=0, first=60)
    job.lanes["b"].add_task(Task(0, 500, "work", trace.DONE, us(10.5), us(40), row=0))


def send_slowly(job: MadeJob) -> None:
    job.results("b", 10, 10, 7_500_000, mbit=20)
    # The machine has offered more than the leader needed, which must not raise the rate.
    job.span("b", trace.UPLOAD, 10, 40, size=200_000_000)


LINK = "72 MiB at 20 Mbit/s, 75 % of the time"
CAUSES: dict[str, tuple[Callable[[MadeJob], object], list[str]]] = {
    "slow task": (lambda job: job.task("b", (0, 60), 10, 40), ["b: one task took 40 s"]),
    "slow task in a bundle": (hide_among_short_tasks, ["b: one task took 40 s"]),
    "serial script": (
        lambda job: job.script(30),
        ["The script: ran alone for 30 s, 75 % of the time"],
    ),
    "slow link": (send_slowly, [f"a: received {LINK}", f"b: sent {LINK}"]),
}


@pytest.mark.parametrize("cause", CAUSES)
def test_the_timeline_highlights_only_the_cause(draw: Open, job: MadeJob, cause: str) -> None:
    plant, facts = CAUSES[cause]
    plant(job)
    page = draw()
    assert notable_facts(page) == facts
    assert pixels(page, "--notable") > 1_000
    has_advice = "Where the time went" in page.locator("#top").inner_text()
    assert has_advice == (cause == "serial script")


def test_a_healthy_timeline_is_quiet_and_follows_the_colour_scheme(
    draw: Open, job: MadeJob
) -> None:
    for number in range(20):
        job.span("b", trace.UPLOAD, number / 2, (number + 1) / 2, size=100_000)
    page = draw(color_scheme="light")
    assert (notable_facts(page), pixels(page, "--notable")) == ([], 0)
    assert page.locator(".notice").count() == 0
    assert pixels(page, "--f0") > 10_000
    page.evaluate("window.light = timeline.canvas.toDataURL()")
    page.emulate_media(color_scheme="dark")
    page.wait_for_function("() => timeline.canvas.toDataURL() !== light")
    assert pixels(page, "--card") > 100_000


def test_the_timeline_shows_a_takeover_and_what_is_missing(draw: Open, job: MadeJob) -> None:
    job.take_over("b", 1)
    job.map([0.5] * 4, "b")
    shown = {"peers": {id_of("d"): {"done": 7}}, "errors": {"0:3": "only the log knows this"}}
    page = draw(shown, **NARROW_AND_DARK)
    expect(page.locator("#summaries")).to_contain_text("1 change of leader")
    assert page.evaluate("timeline.trace.lanes.map((lane) => lane.isCut)") == [True, False, False]
    expect(page.locator(".notice.plain")).to_contain_text("no trace of 64000000")
    expect(section(page, "Failed tasks")).to_contain_text("only the log knows this")
    assert_fits_the_window(page)


@pytest.mark.parametrize("job", [[]], indirect=True)
def test_a_hand_over_before_the_start_is_no_change_of_leader(draw: Open, job: MadeJob) -> None:
    job.now_s = 2
    job.take_over("b", 0.1)
    job.map([0.5] * 4, "bc")
    page = draw()
    expect(page.locator("#summaries li")).to_contain_text(["The script", "b: 2", "c: 2"])
    assert page.locator("#summaries li").count() == 3
    assert "leader" not in page.locator("#timeline").text_content()


def test_lists_of_tasks_say_where_they_are_cut(draw: Open, job: MadeJob) -> None:
    for index in range(150):
        job.task("abc"[index % 3], (1, index), 10 + index, 1, trace.FAILED, error="no such file")
    page = draw()
    expect(section(page, "Failed tasks")).to_contain_text("100 of 150. For more, run grid tasks")
    expect(section(page, "Slowest tasks")).to_contain_text("10 of 60. For more, run grid tasks")


def test_keys_and_the_mouse_choose_zoom_and_pan(draw: Open, job: MadeJob) -> None:
    job.span("a", trace.INSTALL, 0, 0.5)
    page = draw()
    details = page.locator("#details")

    def period() -> list[float]:
        return page.evaluate("[timeline.view.from, timeline.view.to]")

    page.get_by_role("button", name="Whole job").focus()
    for key in "Tab", "ArrowDown", "ArrowDown":
        page.keyboard.press(key)
    expect(details).to_contain_text("Installed the job's packages")
    page.keyboard.press("Escape")
    expect(details).to_be_empty()
    for keys, expected in [
        (["+"], [2.5, 7.5]),
        (["Shift+ArrowRight"] * 3, [5, 10]),
        ("0", [0, 10]),
    ]:
        for key in keys:
            page.keyboard.press(key)
        assert period() == expected

    box = page.locator("canvas").bounding_box()
    row_y = page.evaluate("timeline.layout.rows.find((row) => row.style === 'work').y")
    x, y = box["x"] + 90, box["y"] + row_y + 5
    page.mouse.move(x, y)
    expect(details).to_contain_text("task 0:0 (work)On a at 0.00 s for 500 ms")
    page.keyboard.press("ArrowRight")
    expect(details).to_contain_text("task 0:1 (work)On a at 0.50 s")
    page.mouse.move(x + 400, y)
    page.keyboard.down("Control")
    page.mouse.wheel(0, -100)
    page.wait_for_function("() => timeline.period")
    start, end = period()
    assert end - start == pytest.approx(5)
    page.mouse.down()
    page.mouse.move(x + 200, y)
    assert period()[0] > start
