"""JupyterLab, TensorBoard and debugpy work through forwarded ports. They come from the index."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests import PATIENCE_S
from tests.cli.watching.browser import CHROMIUM, NO_CHROMIUM, chromium
from tests.e2e.grids import Grid, until
from tests.e2e.shells.desks import Shell, desk_in, piped, running
from tests.e2e.shells.test_ports import free_port, local_port

pytestmark = pytest.mark.full

LOGS_A_CURVE = """
# /// script
# dependencies = ["tensorboard", "setuptools<81"]
# ///
import os, time
from tensorboard.summary import Writer

writer = Writer("runs")
for step in range(1, 3):
    writer.add_scalar("loss", 111.0 * step, step)
    writer.flush()
    print("begun", flush=True)
    while not os.path.exists(f"step{step}"):
        time.sleep(0.05)
"""


@pytest.fixture
def page() -> Iterator[Page]:
    if CHROMIUM is None:
        pytest.skip(NO_CHROMIUM)
    expect.set_options(timeout=PATIENCE_S * 1000)
    with chromium() as browser:
        yield browser.new_page(viewport={"width": 1400, "height": 900})


def test_jupyterlab_runs_a_cell_and_an_open_notebook_is_idle(grid: Grid, page: Page) -> None:
    laptop = desk_in(grid).laptop
    port = free_port()
    words = "--with", "jupyterlab", "--idle-timeout", "1m", "--port", str(port), "--"
    with Shell(
        laptop, "shell", *words, "jupyter", "lab", "--allow-root", f"--port={port}"
    ) as shell:
        token = shell.see(r"/lab\?token=(\w+)")[1]
        page.goto(f"http://127.0.0.1:{port}/lab?token={token}")
        page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
        expect(page.get_by_text("| Idle")).to_be_visible()
        page.locator(".jp-Cell .cm-content").first.fill(
            "open('answer', 'w').write(str(6 * 7)); 6 * 7"
        )
        page.keyboard.press("Shift+Enter")
        expect(page.locator(".jp-OutputArea-output")).to_have_text("42")
        job = shell.job
        assert shell.finish() == 124
        assert b"because it was idle" in shell.written
    assert (laptop.folder / "answer").read_text() == "42"
    log = laptop("logs", job)
    assert token not in log.out + log.err


def test_tensorboard_beside_a_training_shows_a_curve_that_grows(grid: Grid, page: Page) -> None:
    laptop = desk_in(grid).laptop
    job = running(laptop, text=LOGS_A_CURVE)
    port = free_port()
    words = "tensorboard", "--logdir", "runs", f"--port={port}", "--reload_interval=1"
    with Shell(laptop, "shell", job, "--", *words) as shell:
        shell.see("Press CTRL.C to quit")
        page.goto(f"http://127.0.0.1:{local_port(laptop.begin('forward', job, f'0:{port}'))}")

        def shows(value: str) -> bool:
            page.reload()
            page.wait_for_timeout(2000)
            return bool(page.locator("scalar-card").get_by_text(value).count())

        until(lambda: shows("111"), "the curve begins")
        assert not shows("222")
        piped(laptop, job, "--", "touch", "step1")
        until(lambda: shows("222"), "the curve grows")


def test_debugpy_stops_at_a_breakpoint(grid: Grid) -> None:
    laptop = desk_in(grid).laptop
    laptop.script("loss = 6 * 7\nprint('after', loss)\n", "train.py")
    port = free_port()
    debug = "python", "-m", "debugpy", "--listen", str(port), "--wait-for-client", "train.py"
    with Shell(laptop, "shell", "--with", "debugpy", "--port", f"0:{port}", "--", *debug) as shell:
        local = int(shell.see(r"127\.0\.0\.1:(\d+) leads")[1])
        debugger = until(lambda: Debugger.connect(local), "debugpy listens")
        mapping = {"localRoot": str(laptop.folder), "remoteRoot": "."}
        debugger.send("attach", pathMappings=[mapping])
        debugger.await_one("initialized")
        source = {"path": str(laptop.folder / "train.py")}
        debugger.send("setBreakpoints", source=source, breakpoints=[{"line": 2}])
        debugger.send("configurationDone")
        thread = debugger.await_one("stopped")["threadId"]
        debugger.send("stackTrace", threadId=thread)
        frame = debugger.await_one("stackTrace")["stackFrames"][0]
        assert frame["line"] == 2
        debugger.send("evaluate", expression="loss + 1", frameId=frame["id"])
        assert debugger.await_one("evaluate")["result"] == "43"
        debugger.send("continue", threadId=thread)
        assert shell.finish() == 0
        assert "after 42" in shell.text
        debugger.file.close()


class Debugger:
    """Speaks the Debug Adapter Protocol, as an editor does."""

    def __init__(self, port: int) -> None:
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
            self.file = connection.makefile("rwb")
        self._sequence = 0

    @classmethod
    def connect(cls, port: int) -> Debugger | None:
        try:
            debugger = cls(port)
            debugger.send("initialize", adapterID="python", linesStartAt1=True, pathFormat="path")
            debugger.await_one("initialize")
        except ConnectionError:
            return None
        return debugger

    def send(self, command: str, **arguments: object) -> None:
        self._sequence += 1
        request = {"seq": self._sequence, "type": "request", "command": command}
        body = json.dumps(request | {"arguments": arguments}).encode()
        self.file.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self.file.flush()

    def await_one(self, name: str) -> dict:
        """Return the body of the next event or response with this name."""
        while header := self.file.readline():
            self.file.readline()
            message = json.loads(self.file.read(int(re.search(rb"\d+", header)[0])))
            if name in (message.get("event"), message.get("command")):
                return message.get("body", {})
        raise ConnectionResetError
