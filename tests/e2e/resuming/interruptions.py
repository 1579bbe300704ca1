"""Takes a resumable program through a seeded series of interruptions on three peers."""

import os
import random
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

from tests.e2e.grids import until
from tests.e2e.lab.labs import lab, queue

PROGRAMS = Path(__file__).with_name("programs")
KINDS = "pause", "power cut", "reboot", "crash", "cancel"


def said(done):
    return " ".join((done.out + done.err).split())


def snapshot_time(peer, job):
    """Return the earliest time at which the job's newest safe snapshot can have been taken."""
    asked_s = time.time()
    texts = [remark["text"] for remark in peer.show(job).get("remarks", ())]
    age = re.search(r"newest safe snapshot is (\d+)s old", " ".join(texts))
    return asked_s - int(age[1]) - 1 if age else 0.0


def await_snapshot(peer, job):
    """Wait for a safe snapshot of the present files, or of later ones."""
    since_s = time.time()
    until(lambda: snapshot_time(peer, job) > since_s, "a new snapshot is safe")


def uninterrupted(folder, command):
    """Run a program outside the grid, and return its result."""
    shutil.copytree(PROGRAMS, folder)
    env = os.environ | {"SLOW_S": "0"}
    subprocess.run(command, cwd=folder, env=env, check=True, capture_output=True)
    return (folder / "result").read_text()


class Ordeal:
    """One job, whose program has the word `marker` among its arguments."""

    def __init__(self, grid, control, command, marker):
        self.peers = lab(grid, 3)
        self.laptop = self.peers[0]
        self.control = control
        self.marker = marker
        self.options = "--env", f"CONTROL={control}"
        shutil.copytree(PROGRAMS, self.laptop.folder, dirs_exist_ok=True)
        words = "--resumable", "--retries", "99", "--file", "pace.py", *self.options
        self.job = queue(self.laptop, *words, "--", *command)

    def _running(self):
        return [
            (peer, pid)
            for peer in self.peers
            if peer.running
            for pid in peer.processes()
            if self.marker in pid.arguments
        ]

    def interrupt(self, kind, delay_s):
        """Interrupt the program a while after its next snapshot, and wait until it runs again."""
        until(self._running, "the program runs")
        await_snapshot(self.laptop, self.job)
        time.sleep(delay_s)
        until(self._running, "the program runs")
        peer, pid = self._running()[0]
        if kind == "pause":
            assert peer("pause").status == 0
        elif kind == "power cut":
            processes = peer.processes()
            peer.end(lambda _: [each.send(signal.SIGKILL) for each in processes])
        elif kind == "reboot":
            peer.stop()
        elif kind == "crash":
            pid.send(signal.SIGKILL)
        else:
            assert self.laptop("cancel", self.job).status == 0
            done = self.laptop("retry", "-d", self.job, *self.options)
            assert done.status == 0, done.err
            self.job = done.out.strip()
        until(lambda: not pid.lives and self._running(), f"the program resumes after a {kind}")
        if kind == "pause":
            assert peer("resume").status == 0
        elif not peer.running:
            peer.start()

    def run(self, seed, count):
        """Make `count` interruptions, let the program end, and return its result."""
        rng = random.Random(seed)
        kinds = rng.sample(KINDS * -(-count // len(KINDS)), count)
        for kind in kinds:
            self.interrupt(kind, rng.uniform(0, 3))
        (self.control / "hurry").touch()
        done = self.laptop("result", self.job, "-o", "got", within_s=900)
        log = self.laptop("logs", self.job)
        assert done.status == 0, said(log)[-3000:]
        print(kinds, *re.findall(r"grid: .*", log.err), self._costs(), sep="\n")
        assert "from the submitted files" not in said(log)
        return (self.laptop.folder / "got/result").read_text()

    def _costs(self):
        """Check that no attempt begins before the one before it. Return the seconds that each has
        had to repeat.
        """
        path = self.control / "steps"
        attempts = {}
        for line in path.read_text().splitlines() if path.exists() else ():
            attempt, step, time_s = line.split()
            attempts.setdefault(attempt, {})[int(step)] = float(time_s)
        costs = []
        for earlier, later in zip(runs := list(attempts.values()), runs[1:], strict=False):
            assert min(later) >= min(earlier)
            costs.append(
                round(max(earlier.values()) - earlier.get(min(later), max(earlier.values())), 1)
            )
        return costs
