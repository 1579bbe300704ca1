"""Defines the flags that say what a job's tasks on one machine could reach outside the job's files.

Machines report them with their results, and a job's log stores them, so their values are fixed.
`--reuse` repeats a task whose result may depend on something that has one of these flags.
"""

from typing import Final

UNREPORTED, UNSANDBOXED, SHARED, NETWORK, GRID_FILES = 1, 2, 4, 8, 16
# These say that a task there has asked Git for the job's commit, or for its uncommitted changes.
GIT_HEAD, GIT_CHANGES = 32, 64
OUTSIDE: Final = {
    GRID_FILES: "could have seen grid://",
    NETWORK: "could have seen the network",
    SHARED: "could have seen a shared folder",
    UNSANDBOXED: "ran without a sandbox",
    UNREPORTED: "ran on an earlier release",
    GIT_HEAD: "could have seen another commit, branch or tag",
    GIT_CHANGES: "could have seen another git status",
}
"""The reason for each flag that a job's summary gives for a repeated task."""
