"""Takes docs/media/question.png, a picture of the question about a file that was not sent.

    uv run python -m docs.media.question

It needs `chromium` on PATH.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from docs.media.top import save
from tests.cli.watching.browser import chromium
from tests.cli.watching.terminal_window import Window
from tests.e2e.grids import Grid
from tests.program import PROGRAM

FILES = {
    "fit.sh": 'for file in "$(echo data)"/*; do wc -l "$file"; done\n',
    "notes.txt": "x" * 2000,
    **{f"data/{name}.csv": "1,2\n" * 60_000 for name in "abcdefghijkl"},
}
SIZE = 126, 13


def main() -> None:
    """Submit a script that computes its files' names, and save the screen."""
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid, chromium() as browser:
        desk = grid.home("desk").start()
        (desk.folder / "data").mkdir()
        for name, text in FILES.items():
            (desk.folder / name).write_text(text)
        shown = 'echo "$ grid submit fit.sh"; exec "$@"'
        command = ["sh", "-c", shown, "sh", *PROGRAM, "submit", "fit.sh"]
        with Window(command, desk.environment(), SIZE, desk.folder) as view:
            view.see("none of these:")
            save(browser, view, "dark", Path(__file__).with_suffix(".png"))


if __name__ == "__main__":
    main()
