"""Lets a job ask Git for its commit, although it has no `.git`.

A made-up `.git` would answer other questions as an empty repository does, and would mislead every
tool that looks for that folder. The job instead gets a stand-in for the program `git`, first on its
PATH. It answers from the record in the job's spec (`grid.protocol.checkout`), and passes all other
commands to the real Git. It lies outside the job's files, so it is never part of their output.

- `installation.py` writes the stand-in and its record into the workspace.
- `launcher.sh` is the program `git`, which chooses between the stand-in and the real Git.
- `stand_in.py` gives the answers.
"""
