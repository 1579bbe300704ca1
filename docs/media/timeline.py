"""Takes docs/media/timeline.png, a picture of the report of a job that has one slow task.

    uv run python -m docs.media.timeline

Three peers run on this machine, under made-up names, and the one that runs the script is killed in
the middle of the job. It needs `chromium` on PATH.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from tests.cli.watching.browser import chromium
from tests.e2e.grids import Grid

JOB = """
import random, time
import grid

def load(number):
    time.sleep(random.uniform(0.2, 0.6))
    return f"scene-{number}.obj"

def render(scene):
    time.sleep(14 if scene == "scene-40.obj" else random.uniform(0.5, 1.2))

scenes = list(grid.map(load, range(48)))
list(grid.map(render, scenes))
"""
KILL_AFTER_S = 6


def main() -> None:
    """Run the job, and save the picture."""
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid, chromium() as browser:
        laptop = grid.home("laptop").start(slots=1)
        desk, _ = (grid.home(name).start(laptop.invite, slots=3) for name in ("desk", "attic"))
        job = laptop("submit", "-d", laptop.script(JOB, "render.py")).out.strip()
        time.sleep(KILL_AFTER_S)
        laptop.kill()
        desk("wait", job)
        report = Path(root, "report.html")
        desk("report", job, "-o", str(report))
        page = browser.new_page(viewport={"width": 1100, "height": 1200})
        page.goto(report.as_uri())
        box = page.locator("#timeline").bounding_box()
        assert box is not None
        clip = {"x": 0, "y": 0, "width": 1100, "height": box["y"] + box["height"] + 12}
        page.screenshot(path=Path(__file__).with_name("timeline.png"), clip=clip)


if __name__ == "__main__":
    main()
