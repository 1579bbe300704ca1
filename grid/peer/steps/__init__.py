"""Lets a job wait for earlier jobs, and gives it their output files (`grid submit --after`).

Such a job is an ordinary job from the moment of its submission, with a log, replicas and a leader.
It therefore survives the loss of machines while it waits. Its spec lists the earlier jobs, which
are called its *dependencies*. Unless it works in place, the list includes the dependencies of those
jobs too.

The spec's type for a dependency is `Step`. An output file is a range of a blob, and so is an input
file. The job inherits the dependencies' files by getting a longer list of inputs, and no file is
copied for that.

- `waiting.py` holds the job on its leader until its dependencies have ended. Read it first.
- `inheritance.py` merges the dependencies' files with the files that were sent with the job.
- `appends.py` joins the rows that several dependencies have appended to one file.
- `unfinished.py` decides which files a dependency passes on if it was stopped.
"""
