"""Takes docs/media/top.png, a picture of `grid top` in a terminal.

    uv run python -m docs.media.top [FOLDER]

Five peers run on this machine, under made-up names, so each counts the others' load as its owner's.
With FOLDER, more sizes and screens are saved there, on dark and light backgrounds. It needs
`chromium` on PATH.
"""

from __future__ import annotations

import html
import os
import sys
import tempfile
import time
from pathlib import Path

from playwright.sync_api import Browser

from tests.cli.watching.browser import chromium
from tests.cli.watching.terminal_window import ENTER, Window
from tests.e2e.grids import Grid
from tests.program import PROGRAM

RENDER = """
import time, grid

def render(frame):
    sum(range(6_000_000 * (1 + frame // 12 % 4)))
    time.sleep(3)

list(grid.map(render, range(400)))
"""
FIT = """
import sys, grid

def fit(fold):
    return 1 / float(sys.argv[2])

print(sum(grid.map(fit, range(5))))
"""
TRAIN = "import grid; grid.submit(print).result()"
WATCH_S = 120
NAMES = "background", "default", "red", "green", "brown", "blue", "cyan", "brightblack"
PALETTES = {
    "dark": ("#1c1d22", "#d8d8d8", "#ff6b6b", "#7ee07e", "#e0c46c", "#6ca0ff", "#5ed3e6", "#666"),
    "light": ("#fff", "#222", "#c01c28", "#26a269", "#a2734c", "#12488b", "#1a8193", "#888"),
}


def watch(view: Window, seconds: float) -> None:
    until_s = time.monotonic() + seconds
    while view.read(0.3) or time.monotonic() < until_s:
        pass


def save(browser: Browser, view: Window, palette: str, path: Path) -> None:
    """Draw the terminal's cells as they are."""
    colours, screen, cells = dict(zip(NAMES, PALETTES[palette], strict=True)), view.screen, ""
    for row in range(screen.lines):
        for column in range(screen.columns):
            cell = screen.buffer[row][column]
            names = cell.fg, cell.bg.replace("default", "background")
            ink, paper = (colours.get(name, f"#{name}") for name in names)
            if cell.reverse:
                ink, paper = paper, ink
            style = f"color:{ink};background:{paper};font-weight:{700 if cell.bold else 400}"
            cells += f'<span style="{style}">{html.escape(cell.data)}</span>'
    page = browser.new_page()
    page.set_content(
        f'<pre style="display:inline-grid;grid-template-columns:repeat({screen.columns},9px);'
        f"padding:12px;background:{colours['background']};"
        f'font:15px/18px DejaVu Sans Mono,monospace">{cells}</pre>'
    )
    page.locator("pre").screenshot(path=path)


def main() -> None:
    """Give a grid some work, and save the pictures."""
    os.environ["LOGNAME"] = "lab"
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid, chromium() as browser:
        desk = grid.home("desk").start(slots=2)
        invite = desk("invite", "--same-owner", "--uses", "4", "--json").json["invite"]
        names = "ws1", "ws2", "attic", "laptop"
        *_, attic, laptop = (grid.home(name).start(invite, slots=2) for name in names)
        laptop("pause")
        desk("set", "--add-tag", "ssd")
        for rate in "0.1", "0", "0.2":
            desk("submit", desk.script(FIT, "fit.py"), "--rate", rate)
        desk("submit", "-d", desk.script(RENDER, "render.py"))
        desk("submit", "-d", "--gpus", "1", desk.script(TRAIN, "train.py"))
        for sample in "liver", "lung", "skin", "bone":
            script = desk.script("import time; time.sleep(600)", "align.py")
            desk("submit", "-d", "--tag", "ssd", script, f"{sample}.fastq")
        with Window([*PROGRAM, "top"], desk.environment(), (140, 30)) as view:
            attic.kill()
            watch(view, WATCH_S)
            save(browser, view, "dark", Path(__file__).with_name("top.png"))
            for screen in ("overview", "job") if sys.argv[1:] else ():
                for width, height in (80, 24), (160, 50):
                    view.resize(width, height)
                    watch(view, 3)
                    for palette in PALETTES:
                        path = Path(sys.argv[1], f"{screen}-{width}-{palette}.png")
                        save(browser, view, palette, path)
                view.press(ENTER)


if __name__ == "__main__":
    main()
