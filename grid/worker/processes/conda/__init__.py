"""Installs a job's conda packages, as one more step in the build of its environment.

The work is done by py-rattler, which is installed on first use, and runs in a child process.

- `lock.py` defines the part of a job's lock that lists conda packages.
- `channels.py` reads this machine's `.condarc`, and translates between channels' names and URLs.
- `prefix.py` downloads the packages, and installs them in a sandbox. Start there.
- `home.py` lists the links that replace the user's own conda in a job's sandbox.
- `tool.py` is the program of the child process.
"""
