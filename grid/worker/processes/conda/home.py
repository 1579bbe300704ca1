"""Lists the links that replace a user's own conda in the home folder of a job's sandbox.

A script that was written for a cluster loads its user's conda with a line such as
`source ~/miniconda3/etc/profile.d/conda.sh`. A sandbox's home folder lacks that file, so under
`set -e` the line would end the script. With these links, it finds the shims that `tool.py` has
put among the job's packages.
"""

from __future__ import annotations

import re
from typing import Final

FOLDERS: Final = "miniconda3", "miniconda", "anaconda3", "miniforge3", "mambaforge"
"""The folders in which conda's installers put it by default."""
PROVIDED: Final = re.compile(
    rf"""(~|\$\{{?HOME\}}?"?)/(\.bashrc\b|({"|".join(FOLDERS)})/(bin|etc)\b[\w./]*)"""
)
"""Matches a path that these links provide, about which `grid submit` therefore needn't warn."""


def links(prefix: str) -> dict[str, str]:
    """Map names in the home folder to their targets. `prefix` holds the job's conda packages."""
    return dict.fromkeys(FOLDERS, prefix)
