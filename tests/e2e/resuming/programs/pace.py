"""Lets a test follow a program's steps, and keep it from ending too early."""

import os
import time

CONTROL = os.environ.get("CONTROL", "")


def step(number, slow_s=0.2):
    """Note that a step is done. The program is slow until the test creates the file `hurry`."""
    if CONTROL:
        with open(f"{CONTROL}/steps", "a") as steps:
            print(os.environ.get("GRID_ATTEMPT", 0), number, time.time(), file=steps)
    dawdle(slow_s)


def dawdle(seconds):
    if CONTROL and not os.path.exists(f"{CONTROL}/hurry"):
        time.sleep(seconds)
