"""Records docs/media/shell.gif: a shell on another machine is left, and returns with its result.

    uv run docs/media/shell.py

Only the machines' names are made up. Two peers run on this machine, and the terminal is real.
"""

# /// script
# requires-python = ">=3.11"
# dependencies = ["pyte", "pillow", "matplotlib"]
# ///
from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

from close_the_laptop import Film, Terminal, join

TRAIN = """\
import time

for epoch in range(1, 5):
    time.sleep(1.5)
    loss = 1 / epoch
    print(f"epoch {epoch}: loss {loss:.2f}")
breakpoint()
open("model.txt", "w").write(str(loss))
"""


def roll_until(film: Film, terminal: Terminal, text: str) -> None:
    """Record until the terminal's last line has `text`."""
    while text not in "\n".join(terminal.screen.display).rstrip().rpartition("\n")[2]:
        film.roll(0.25)
    film.hold(1)


def main() -> None:
    """Record the whole story."""
    # The script's own packages are not part of the story.
    os.environ["VIRTUAL_ENV"] = ""
    with tempfile.TemporaryDirectory() as folder:
        (project := Path(folder) / "project").mkdir()
        (project / "train.py").write_text(TRAIN)
        film = Film(str(project))
        peers: list[subprocess.Popen[str]] = []
        try:
            invite = ""
            for name in ("desk", "laptop"):
                peer, invite = join(folder, name, invite)
                peers.append(peer)
            laptop = Terminal(f"{folder}/laptop", "laptop$ ", 24)
            film.terminals = {"laptop": laptop}
            film.caption = "Get a shell on a free machine, with your project"
            laptop.type(film, "grid shell")
            roll_until(film, laptop, "shell@desk")
            laptop.press(film, "python train.py\r")
            roll_until(film, laptop, "epoch 1")
            film.caption = "Leave, or close the laptop: it goes on"
            laptop.press(film, "~.")
            roll_until(film, laptop, "laptop$")
            film.roll(5)
            film.hold(1)
            film.caption = "Come back to the same terminal"
            laptop.type(film, "grid shell shell")
            roll_until(film, laptop, "(Pdb)")
            laptop.press(film, "p loss\r")
            laptop.press(film, "c\r")
            roll_until(film, laptop, "shell@desk")
            film.caption = "Its files come home"
            laptop.press(film, "exit\r")
            roll_until(film, laptop, "laptop$")
            film.hold(4)
        finally:
            for peer in peers:
                peer.terminate()
                peer.wait()
        film.save(Path(__file__).with_name("shell.gif"))


main()
