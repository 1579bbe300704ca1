"""Finds the words of a command that a shell would run as code, as in `sh -c SCRIPT`.

This prevents shell injection. A batch job runs its command once for each item, such as a file, and
puts the item in place of `{}`. In `sh -c 'wc {}'`, a file named `a; rm b` would become part of the
script. `placeholders.py` refuses to put such a value into any word that this module finds.

A shell may stand anywhere in a command, as after `env`, `timeout` or `busybox`, so each word that
names one counts. Its options end at the first word that is neither an option nor an option's value.

Shells disagree on details, and `sh` may be any of several. For example, `-oc errexit` has the
option `-c` in bash, but not in zsh. In doubt, we count a word as code. That can at worst refuse an
unusual file name, whereas the opposite mistake would execute the name.
"""

from __future__ import annotations

import itertools
import os
import re
from typing import Final

from grid.packing.commands.programs import SHELL
from grid.packing.terms import Words

EXAMPLE: Final = """sh -c 'PROGRAM "$1"' _"""
"""The safe form that an error message suggests. The item follows as one more word, and becomes `$1`
without being parsed. The `_` fills the place of `$0`.
"""
CSH_EXAMPLE: Final = "tcsh -c 'PROGRAM $2:q' _"
FISH_EXAMPLE: Final = "fish -c 'PROGRAM $argv[2]' _"
"""In tcsh and fish, `_` is the first argument. It keeps the next word from being an option."""

# These patterns say which options take a value, for each family of programs:
#
#   sh, bash, zsh   -o, -O, and long options such as --rcfile, --init-file and --emulate
#   ksh             -o, -R, -T
#   csh, tcsh       -c, whose value is the script
#   fish            -c, -C, -d, -D, -f, -o, -p as a word's last letter, and long options
#   flock           -w, -E, --timeout, --wait, --conflict-exit-code
#
# Long options can be abbreviated, so only their first letters are compared. With `=`, the value is
# in the same word, and they don't match.
#
# Each match of these patterns in an option stands for one value among the following words. In
# `bash -eo pipefail -c SCRIPT`, `SH_VALUES` matches the "o", so `pipefail` doesn't end the options.
SH_VALUES: Final = re.compile(r"^-(rcfile|init-file)$|^--(rc|init|pro|emu)[^=]*$|[oO]")
KSH_VALUES: Final = re.compile(r"[oRT]")
CSH_VALUES: Final = re.compile(r"c")
FISH_VALUES: Final = re.compile(r"^-[^-cCdDfop]*[cCdDfop]$|^--(c|ini|d|f|pro)[^=]*$")
FLOCK_VALUES: Final = re.compile(r"^-[a-zF]*[wE]$|^--(t|w|con)[^=]*$")

SH_SCRIPT_OPTION: Final = re.compile(r"[-+]\w*c\w*|(--)?cm\w*")
"""Matches the options that make a shell's first operand its script. yash also has `cmdline`."""
WRAPPERS: Final = "su", "runuser", "sg", "script"
"""The programs that hand the value of `-c` to a shell, wherever it stands among their arguments."""
WRAPPER_OPTION: Final = re.compile(r"(?:-[a-zA-Z]*?c|--(?:c|se)[a-z-]*)(.*)", re.DOTALL)
"""Matches `-c`, `--command` and `--session-command`. The group is a value in the same word."""


def scripts(words: Words) -> dict[str, str]:
    """Map each word that a shell may run as code to an example of safe use for that shell.

    For `timeout 5 sh -c 'wc {}' _ a.txt`, the keys are "-c" and "wc {}". A shell's options count
    too, because some of them hold code, as fish's `--command=SCRIPT` does.
    """
    example_by_script: dict[str, str] = {}
    for next_index, word in enumerate(words, 1):
        name = os.path.basename(word)
        arguments = words[next_index:]
        if name in WRAPPERS:
            example_by_script |= dict.fromkeys(_wrapper_scripts(arguments), EXAMPLE)
        elif name == "flock":
            # Its `-c` follows the lock file. A later one belongs to the program that it starts.
            # The three words after the options are the lock file, `-c` and the script.
            end = len(_options(arguments, FLOCK_VALUES)) + 3
            example_by_script |= dict.fromkeys(_wrapper_scripts(arguments[:end]), EXAMPLE)
        elif not SHELL.fullmatch(name):
            continue
        elif "csh" in name:
            example_by_script |= dict.fromkeys(_options(arguments, CSH_VALUES), CSH_EXAMPLE)
        elif "fish" in name:
            example_by_script |= dict.fromkeys(_options(arguments, FISH_VALUES), FISH_EXAMPLE)
        else:
            example_by_script |= dict.fromkeys(_posix_script(name, arguments), EXAMPLE)
    return example_by_script


def _options(words: Words, values: re.Pattern[str]) -> Words:
    """Return the options at the start of `words`, with their values and any closing `--`.

    `values` is a pattern such as `SH_VALUES`, which matches the options that take a value.
    """
    # This counts the following words that are values of earlier options.
    pending_values = 0
    for index, word in enumerate(words):
        is_option = word.startswith(("-", "+"))
        if not pending_values and (word == "--" or not is_option):
            # `is_option` is true here only for "--", which the result includes.
            return words[: index + is_option]
        pending_values = max(0, pending_values - 1)
        # Short options can be combined, as in `-eo`, so each letter may take a value. A long option
        # takes one only if its whole name matches.
        if is_option and (values.fullmatch(word) or not word.startswith("--")):
            pending_values += len(values.findall(word))
    return words


def _posix_script(name: str, words: Words) -> Words:
    """Return a POSIX shell's options and its first operand, if that operand is a script."""
    options = _options(words, KSH_VALUES if "ksh" in name else SH_VALUES)
    # Even without `-c`, ksh93 runs an operand as code if no file has that name. `ksh {}` is exempt,
    # because there the user asks to run each item as a script.
    is_code = name.startswith(("ksh", "rksh")) and words[len(options) :][:1] != ["{}"]
    if is_code or any(map(SH_SCRIPT_OPTION.fullmatch, options)):
        return words[: len(options) + 1]
    return []


def _wrapper_scripts(words: Words) -> Words:
    """Return the values of `-c` among the arguments of a program such as `su`."""
    return [
        # The value is the rest of the word, as in `-cSCRIPT`, or else the next word.
        option[1] or following
        for word, following in itertools.pairwise([*words, ""])
        if (option := WRAPPER_OPTION.fullmatch(word))
    ]
