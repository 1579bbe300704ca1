"""Tests that an item never becomes code for a shell, however the shell is started."""

from __future__ import annotations

import random
import shlex
import shutil
import subprocess

import pytest

from grid.ipc.errors import PackError
from grid.packing.commands.placeholders import Template

pytestmark = pytest.mark.slow


ODD = "a  b; $(touch ran) `touch ran` 'c' * !d"


def command(line: str, item: str = ODD) -> list[str]:
    return Template(shlex.split(line)).command((item,), 1)


@pytest.mark.parametrize(
    "start",
    [
        *("bash -Eeuc", "bash +c", "bash -c +e", "bash -c --", "bash -c -", "bash -oc errexit"),
        *("bash -euo pipefail -c", "bash -c -o pipefail", "bash -cOo extglob errexit"),
        *("bash --rcfile rc -c", "bash -init-file rc -c", "bash --norc -c", "busybox sh -c"),
        *("/bin/bash-5.2 -c", "rbash -c", "zsh5 --emulate sh -c", "zsh -oerrexit -o xtrace -c"),
        *("mksh -T tty -c", "mksh-static -c", "ksh93", "yash --cmdline", "yash -o cmdline"),
        *("tcsh -fc", "csh -cf", "tcsh -c true -c", "tcsh -cc -x", "fish -c", "fish -C"),
        *("fish -d all --comm", "fish -c true --init-command", "fish -ctrue -lc"),
        *("sh wrapper.sh bash -c", """sh -c '"$@"' _ bash -c""", "env A=sh timeout 1 dash -c"),
        *("su -c", "su - ada -lc", "runuser ada --session-command", "script log -qc"),
        *("flock lock -c", "flock -nw 5 -E 2 lock --command", "flock lock sh -c"),
    ],
)
def test_odd_name_is_refused_in_the_script(start):
    with pytest.raises(PackError, match="the shell would interpret"):
        command(f"{start} 'wc {{}}'")
    assert command(f"{start} 'wc {{}}'", "a.txt")[-1] == "wc a.txt"


@pytest.mark.parametrize("option", ["fish --command=", "fish -lc", "su -c", "script --command="])
def test_odd_name_is_refused_in_a_script_that_is_attached_to_its_option(option):
    with pytest.raises(PackError, match="the shell would interpret"):
        command(f"{option}'wc {{}}'")


@pytest.mark.parametrize("item", [ODD, "-c x"])
@pytest.mark.parametrize(
    "start",
    [
        *("sh -c code _", "sh -c code sh", "bash -Eeuo pipefail -c code", "bash -c -- code"),
        *("bash script.sh", "bash script.sh -c", "bash --norc script.sh -c", "bash", "ksh"),
        *("bash -o errexit script.sh -c", "ksh script.sh", "ksh -c code _", "tcsh script.csh -c"),
        *("fish script.fish -c", "fish -c code --", "flock lock gzip -c", "grep -c fish", "wc -c"),
    ],
)
def test_any_name_may_be_an_argument(start, item):
    assert command(f"{start} {{}}", item)[-1] == item


@pytest.mark.parametrize("start", ["fish -c code", "tcsh -c code", "su -c code ada"])
def test_name_is_refused_where_it_would_be_an_option(start):
    assert command(f"{start} {{}}")[-1] == ODD
    with pytest.raises(PackError, match="the shell would interpret"):
        command(f"{start} {{}}", "-ctouch ran")


@pytest.mark.parametrize("shell", ["sh", "tcsh", "fish"])
def test_hint_passes_any_name_unchanged(shell, tmp_path):
    with pytest.raises(PackError) as caught:
        command(f"{shell} -c 'wc {{}}'")
    line = caught.value.hint.partition(": ")[2].replace("PROGRAM", "/usr/bin/printf %s")
    assert line.startswith(shell)
    if not shutil.which(shell):
        pytest.skip(f"{shell} is not installed")
    for item in (ODD, "-ctouch ran", "a\nb"):
        assert subprocess.check_output(command(line, item), cwd=tmp_path, text=True) == item


@pytest.mark.parametrize(
    "shell", ["bash", "dash", "zsh", "mksh", "ksh93", "yash", "busybox sh", "tcsh", "fish"]
)
def test_word_that_a_real_shell_runs_is_refused(shell, tmp_path):
    """Each candidate prints its position if it is run as code."""
    if not shutil.which(shell.split()[0]):
        pytest.skip(f"{shell} is not installed")
    options = ["-c"] * 6 + ["-e", "-Eeuc", "+c", "+e", "-fc", "--", "-", "-C", "-cc", "--norc"]
    options += ["-o errexit", "-euo nounset", "-oc errexit", "-oerrexit", "+O extglob"]
    options += ["--rcfile rc", "--command", "CODE", "CODE"]
    rng, ran = random.Random(shell), 0
    for _ in range(150):
        words = " ".join([shell, *rng.choices(options, k=rng.randint(1, 4)), "CODE CODE"]).split()
        words = [f"echo {at}" if word == "CODE" else word for at, word in enumerate(words)]
        done = subprocess.run(words, cwd=tmp_path, input="", capture_output=True, text=True)
        for at in map(int, filter(str.isdigit, done.stdout.splitlines())):
            ran += 1
            with pytest.raises(PackError):
                Template([*words[:at], "echo {}", *words[at + 1 :]]).command((ODD,), 1)
    assert ran
