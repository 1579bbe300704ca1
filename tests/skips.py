"""Checks that a part of `.ci/run everything` has left out only what `skips.toml` excuses.

The argument is the part's file of omissions, which has a line "TEST: MESSAGE" for each skipped
test. This program uses only the standard library, so that any Python can run it.
"""

import sys
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path


def main(omissions: Path) -> int:
    """Print the omissions that lack an excuse, and return 1 if there are any."""
    patterns = tomllib.loads(Path(__file__).with_name("skips.toml").read_text())
    lines = dict.fromkeys(omissions.read_text().splitlines())
    unlisted = [line for line in lines if not any(fnmatchcase(line, each) for each in patterns)]
    if unlisted:
        print("\nThese did not run. Provide what they need, or excuse them in tests/skips.toml:")
        print(*unlisted, sep="\n")
    return 1 if unlisted else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
