"""Records docs/media/close-the-laptop.gif: a laptop submits a job, is unplugged, and the job
finishes.

    uv run docs/media/close_the_laptop.py

Only the machines' names are made up. Three peers (the grid's daemons) run on this machine, and the
one named "laptop" is killed in the middle of the job. Both panes show real terminals. The recording
runs in real time at `FRAMES_PER_S`, but no frame is added while both screens are unchanged.
"""

# /// script
# requires-python = ">=3.11"
# dependencies = ["pyte", "pillow", "matplotlib"]
# ///
from __future__ import annotations

import fcntl
import json
import os
import pty
import signal
import struct
import subprocess
import sys
import tempfile
import termios
import time
from pathlib import Path

import matplotlib
import pyte
from PIL import Image, ImageDraw, ImageFont

ROOT = Path(__file__).resolve().parents[2]
GRID = ROOT / ".venv" / "bin" / "grid"
FRAMES_PER_S = 4
COLUMNS, LAPTOP_LINES, DESK_LINES = 92, 6, 13
TASKS = 160
JOB = f"""\
import time
import grid

def square(x):
    time.sleep(0.5)
    return x * x

print("the sum is", sum(grid.map(square, range({TASKS}))))
"""
BACKGROUND, PANE, TEXT, DIM, ALARM = "#101014", "#1c1d22", "#d8d8d8", "#8a8a90", "#ff6b6b"
COLORS = {
    "default": TEXT, "black": "#55565c", "red": "#ff6b6b", "green": "#7ee07e", "brown": "#e0c46c",
    "blue": "#6ca0ff", "magenta": "#d08cff", "cyan": "#5ed3e6", "white": "#f2f2f2",
}  # fmt: skip
FONT_SIZE = 13


class Terminal:
    """The terminal of one simulated machine. Its commands connect to that machine's peer."""

    def __init__(self, home: str, prompt: str, lines: int) -> None:
        self.screen = pyte.Screen(COLUMNS, lines)
        self._stream = pyte.ByteStream(self.screen)
        self._environment = {
            **os.environ,
            "GRID_HOME": home,
            "TERM": "xterm-256color",
            "COLORTERM": "",
        }
        self._prompt = prompt
        self._program: subprocess.Popen[bytes] | None = None
        self._ours, self._theirs = pty.openpty()
        os.set_blocking(self._ours, False)
        fcntl.ioctl(self._theirs, termios.TIOCSWINSZ, struct.pack("HHHH", lines, COLUMNS, 0, 0))
        self._write(prompt)

    def _write(self, text: str) -> None:
        self._stream.feed(text.encode())

    def type(self, film: Film, command: str) -> None:
        """Type a command and start it."""
        for at in range(0, len(command), 3):
            self._write(command[at : at + 3])
            film.frame(0.1)
        self._write("\r\n")
        self._program = subprocess.Popen(
            [GRID, *command.split()[1:]], env=self._environment, cwd=film.folder,
            stdin=self._theirs, stdout=self._theirs, stderr=self._theirs, start_new_session=True,
        )  # fmt: skip

    def press(self, film: Film, keys: str) -> None:
        """Type into the running program, which echoes the keys itself."""
        for at in range(0, len(keys), 3):
            os.write(self._ours, keys[at : at + 3].encode())
            time.sleep(0.05)
            film.frame(0.1)

    def read(self) -> None:
        """Show what the program has written, and a prompt once it has ended."""
        ended = self._program is not None and self._program.poll() is not None
        try:
            while data := os.read(self._ours, 1 << 16):
                self._stream.feed(data)
        except BlockingIOError:
            pass
        if ended:
            self._program = None
            self._write(self._prompt)

    @property
    def busy(self) -> bool:
        """True while a program is running in the terminal."""
        return self._program is not None

    def interrupt(self) -> None:
        """Press Ctrl-C, and clear the screen once the program has ended."""
        assert self._program is not None
        self._program.send_signal(signal.SIGINT)
        self._program.wait()
        self.read()
        self.screen.reset()
        self._write(self._prompt)


class Film:
    """The frames recorded so far. Each frame shows both terminals and a caption."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.terminals: dict[str, Terminal] = {}
        self.caption = ""
        self.closed = False
        fonts = Path(matplotlib.get_data_path()) / "fonts" / "ttf"
        self._font = ImageFont.truetype(str(fonts / "DejaVuSansMono.ttf"), FONT_SIZE)
        self._bold = ImageFont.truetype(str(fonts / "DejaVuSansMono-Bold.ttf"), FONT_SIZE)
        self._cell = self._font.getlength("M"), FONT_SIZE + 4
        self._frames: list[tuple[Image.Image, float]] = []

    def frame(self, lasts_s: float = 1 / FRAMES_PER_S) -> None:
        """Record one frame."""
        for terminal in self.terminals.values():
            terminal.read()
        picture = self._draw()
        if self._frames and self._frames[-1][0].tobytes() == picture.tobytes():
            return
        self._frames.append((picture, lasts_s))

    def roll(self, seconds: float) -> None:
        """Record frames for `seconds`."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.frame()
            time.sleep(1 / FRAMES_PER_S)

    def hold(self, seconds: float) -> None:
        """Keep the last frame on screen for `seconds`."""
        picture, lasts_s = self._frames[-1]
        self._frames[-1] = picture, lasts_s + seconds

    def _draw(self) -> Image.Image:
        width, height = self._cell
        lines = sum(terminal.screen.lines for terminal in self.terminals.values())
        size = int(COLUMNS * width) + 32, (lines + 2 * len(self.terminals) + 2) * height + 16
        picture = Image.new("RGB", size, BACKGROUND)
        draw = ImageDraw.Draw(picture)
        top = 8.0
        for name, terminal in self.terminals.items():
            dark = self.closed and name == "laptop"
            draw.text((10, top), name, DIM, self._bold)
            top += height
            bottom = top + terminal.screen.lines * height + 8
            draw.rectangle((8, top, size[0] - 8, bottom), BACKGROUND if dark else PANE)
            if dark:
                draw.text(
                    (size[0] / 2, (top + bottom) / 2), "unplugged", ALARM, self._bold, anchor="mm"
                )
            else:
                self._draw_screen(draw, terminal.screen, top + 4)
            top = bottom + height / 2
        draw.text((10, top), self.caption, "#ffffff", self._bold)
        return picture.quantize(32, dither=Image.Dither.NONE)

    def _draw_screen(self, draw: ImageDraw.ImageDraw, screen: pyte.Screen, top: float) -> None:
        width, height = self._cell
        for y in range(screen.lines):
            for x in range(COLUMNS):
                char = screen.buffer[y][x]
                if char.data != " ":
                    color = COLORS.get(char.fg.removeprefix("bright"), f"#{char.fg}")
                    font = self._bold if char.bold else self._font
                    draw.text((16 + x * width, top + y * height), char.data, color, font)

    def save(self, path: Path) -> None:
        """Write the GIF."""
        pictures, seconds = zip(*self._frames, strict=True)
        durations = [int(1000 * each) for each in seconds]
        pictures[0].save(
            path,
            save_all=True,
            append_images=pictures[1:],
            duration=durations,
            loop=0,
            optimize=True,
        )


def join(folder: str, name: str, invite: str = "") -> tuple[subprocess.Popen[str], str]:
    """Start a machine's peer; return it and an invite for the next one."""
    home = str(Path(folder) / name)
    command = [
        str(GRID),
        "join",
        "--json",
        "--listen",
        "127.0.0.1:0",
        "--slots",
        "2",
        "--name",
        name,
        *filter(None, [invite]),
    ]
    command += ["--trust", "all"]  # this machine may have no sandbox
    environment = {**os.environ, "GRID_HOME": home}
    peer = subprocess.Popen(
        command,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )
    assert peer.stdout is not None
    for line in peer.stdout:
        if invite := json.loads(line).get("invite"):
            return peer, invite
    sys.exit(f"{name} did not start")


def main() -> None:
    """Record the whole story."""
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "sums.py").write_text(JOB)
        film = Film(folder)
        peers: list[subprocess.Popen[str]] = []
        try:
            invite = ""
            for name in ("desk", "old-pc", "laptop"):
                peer, invite = join(folder, name, invite)
                peers.append(peer)
            laptop = Terminal(f"{folder}/laptop", "laptop$ ", LAPTOP_LINES)
            desk = Terminal(f"{folder}/desk", "desk$ ", DESK_LINES)
            film.terminals = {"laptop": laptop, "desk": desk}
            film.caption = "Submit from the laptop"
            desk.type(film, "grid status --watch")
            film.roll(2)
            laptop.type(film, "grid submit -d sums.py")
            while laptop.busy:
                film.roll(0.5)
            film.roll(4)
            film.hold(1)
            os.killpg(peers[-1].pid, signal.SIGKILL)
            film.closed, film.caption = (
                True,
                "Pull its plug: the other two carry on from what was done",
            )
            while "sums.py" not in finished(folder):
                film.roll(1)
            film.roll(1)
            desk.interrupt()
            film.caption = "The result, from any machine"
            desk.type(film, "grid result sums.py")
            while desk.busy:
                film.roll(0.5)
            film.frame()
            film.hold(4)
        finally:
            for peer in peers:
                if peer.poll() is None:
                    peer.send_signal(signal.SIGTERM)
                peer.wait()
        film.save(Path(__file__).with_name("close-the-laptop.gif"))


def finished(folder: str) -> str:
    """Return the lines for finished jobs in the job list of the machine named "desk"."""
    environment = {**os.environ, "GRID_HOME": f"{folder}/desk"}
    found = subprocess.run(
        [GRID, "jobs"], env=environment, capture_output=True, text=True, check=True
    ).stdout
    return "\n".join(line for line in found.splitlines() if "finished" in line)


if __name__ == "__main__":
    main()
