"""Runs the command-line program `grid` when it is started as `python -m cli`."""

import sys

from cli.main import main

sys.exit(main())
