"""Spells each operation on a file in the languages of the five readers.

In a spelling, PATH is the file or folder that is used, NEW is a second path that the operation
writes, and WORD is text that no other step writes. A spelling prints nothing that differs between
two correct runs: it sorts listings, and prints a time only if that is from before 2020.
"""

from __future__ import annotations

import re
import shlex
from typing import NamedTuple

PYTHON, SHELL, C, PERL, R = READERS = "python", "shell", "c", "perl", "r"
C_PROGRAM = "reader"
"""The name in the project of the program that is compiled from `reader.c`."""
OUTLET = "OUTLET"
"""The variable with the path of a file outside the job's folder, which no failure can take back."""
PREFIXES = {PERL: "perl -e", R: "Rscript --vanilla --default-packages=base -e"}

SPELLINGS: dict[str, dict[str, list[str]]] = {
    # ---- a folder's names ----
    "list": {
        PYTHON: [
            "print(sorted(os.listdir('PATH')))",
            "print(sorted(glob.glob('PATH/*')))",
            "print(sorted((each.name, each.is_file()) for each in os.scandir('PATH')))",
        ],
        SHELL: ["ls -A PATH", "echo PATH/*", "ls -p PATH"],
        C: ["list PATH"],
        PERL: ['opendir(D, "PATH") or die; print "$_\\n" for sort readdir D'],
        R: ['writeLines(list.files("PATH"))'],
    },
    "find": {
        PYTHON: [
            "print(sorted(map(str, Path('PATH').rglob('*.dat'))))",
            "print(sorted((top, sorted(names)) for top, _, names in os.walk('PATH')))",
        ],
        SHELL: [
            "find PATH -type f -printf '%p %s %m\\n' | sort",
            "find PATH -type f -size +100c ! -newermt 2020-01-01 | sort",
            "find PATH -empty | sort",
        ],
        PERL: ['print "$_\\n" for glob("PATH/*.dat PATH/*/*")'],
        R: ['writeLines(list.files("PATH", recursive = TRUE))'],
    },
    # ---- a file's metadata ----
    "test": {
        PYTHON: [
            "print(os.path.exists('PATH'), Path('PATH').is_file(), os.path.islink('PATH'))",
            "print(os.access('PATH', os.R_OK), os.access('PATH', os.X_OK))",
        ],
        SHELL: ["for flag in e f s r w x L; do test -$flag PATH; echo $flag $?; done"],
        C: ["test PATH"],
        PERL: ['print -f "PATH" ? "file" : "none", -s "PATH" ? " full" : " empty", "\\n"'],
        R: ['print(file.exists("PATH"))'],
    },
    "stat": {
        PYTHON: ["s = os.stat('PATH'); print(s.st_size, s.st_mode, min(s.st_mtime, 1577836800))"],
        SHELL: ["stat -c '%s %a %F' PATH && find PATH ! -newermt 2020-01-01 -printf '%T@\\n'"],
        C: ["stat PATH"],
        PERL: ['@s = stat "PATH" or die; print "@s[7, 2] ", $s[9] < 1577836800 && $s[9], "\\n"'],
        R: ['s <- file.info("PATH"); cat(s$size, s$mode, min(unclass(s$mtime), 1577836800))'],
    },
    # ---- changes that don't depend on the old content ----
    "overwrite": {
        PYTHON: ["Path('PATH').write_text('WORD\\n')", "open('PATH', 'w+').close()"],
        SHELL: [
            "echo WORD > PATH",
            ": > PATH",
            "echo WORD > NEW && cp NEW PATH",
            "size=$(stat -c %s PATH) && yes WORD | head -c $size > PATH",
            "yes WORD | head -c 9000 > PATH",
        ],
        C: ["overwrite PATH WORD"],
        PERL: ['open(F, ">", "PATH") or die; print F "WORD\\n"'],
        R: ['writeLines("WORD", "PATH")'],
    },
    "replace": {
        PYTHON: ["Path('NEW').write_text('WORD\\n'); os.replace('NEW', 'PATH')"],
        SHELL: ["echo WORD > NEW && mv NEW PATH", "rm -f PATH && echo WORD > PATH"],
        C: ["replace PATH WORD NEW"],
        PERL: ['open(F, ">", "NEW") or die; print F "WORD\\n"; close F; rename "NEW", "PATH"'],
        R: ['writeLines("WORD", "NEW"); file.rename("NEW", "PATH")'],
    },
    "append": {
        PYTHON: ["with open('PATH', 'a') as file: file.write('WORD\\n')"],
        SHELL: ["echo WORD >> PATH", "echo WORD | tee -a PATH"],
        C: ["append PATH WORD"],
        PERL: ['open(F, ">>", "PATH") or die; print F "WORD\\n"'],
        R: ['cat("WORD\\n", file = "PATH", append = TRUE)'],
    },
    "remove": {
        PYTHON: ["os.remove('PATH')"],
        SHELL: ["rm PATH", "find PATH -delete"],
        C: ["remove PATH"],
        PERL: ['unlink "PATH" or die'],
        R: ['file.remove("PATH")'],
    },
    "remove folder": {
        PYTHON: ["shutil.rmtree('PATH')"],
        SHELL: ["rm -r PATH"],
        R: ['unlink("PATH", recursive = TRUE)'],
    },
    # ---- uses of the content ----
    "read": {
        PYTHON: [
            "print(Path('PATH').read_text())",
            "print(os.read(os.open('PATH', os.O_RDONLY), 40))",
            "with open('PATH', 'a+') as file: file.seek(0); print(file.read(40))",
        ],
        SHELL: [
            "cat PATH",
            "wc -l < PATH",
            "tail -c 40 PATH",
            "gzip -c PATH | gzip -d",
            "ln PATH NEW && cat NEW; rm -f NEW",
            'ln -s "$PWD/PATH" NEW && cat NEW; rm -f NEW',
        ],
        C: ["read PATH", "map PATH"],
        PERL: ['open(F, "<", "PATH") or die; print <F>'],
        R: ['writeLines(readLines("PATH"))'],
    },
    "search": {SHELL: ["grep -rc old PATH | sort", "find PATH -type f -exec cksum {} + | sort"]},
    "export": {
        PYTHON: [f"with open(os.environ['{OUTLET}'], 'a') as out: out.write(open('PATH').read())"],
        SHELL: [f'cat PATH >> "${OUTLET}"'],
    },
    "summarize": {
        PYTHON: ["Path('NEW').write_text(str(Path('PATH').read_text().count('\\n')))"],
        SHELL: ["cksum PATH > NEW"],
        PERL: ['open(F, "<", "PATH"); @rows = <F>; open(G, ">", "NEW"); print G scalar @rows'],
        R: ['cat(length(readLines("PATH")), file = "NEW")'],
    },
    "copy": {
        PYTHON: ["shutil.copyfile('PATH', 'NEW')", "shutil.copy2('PATH', 'NEW')"],
        SHELL: ["cp PATH NEW", "cp -p --sparse=always PATH NEW"],
        PERL: ['use File::Copy; copy("PATH", "NEW") or die'],
        R: ['file.copy("PATH", "NEW", overwrite = TRUE)'],
    },
    "copy folder": {
        PYTHON: ["shutil.copytree('PATH', 'NEW')"],
        SHELL: ["cp -r PATH NEW", "mkdir NEW && tar -cS -C PATH . | tar -x -C NEW"],
    },
    "edit": {
        PYTHON: [
            "with open('PATH', 'r+') as file: file.write('WORD')",
            "os.truncate('PATH', os.path.getsize('PATH') // 2)",
        ],
        SHELL: [
            "sed -i s/old/WORD/ PATH",
            "printf WORD | dd of=PATH conv=notrunc status=none",
            "truncate -s '<5' PATH",
        ],
        C: ["edit PATH WORD"],
        PERL: ['open(F, "+<", "PATH") or die; print F "WORD"'],
    },
    # ---- changes that keep the content ----
    "rename": {
        PYTHON: ["os.rename('PATH', 'NEW')"],
        SHELL: ["mv PATH NEW", "ln -f PATH NEW && rm PATH"],
        C: ["rename PATH NEW"],
        PERL: ['rename "PATH", "NEW" or die'],
        R: ['file.rename("PATH", "NEW")'],
    },
    "rename folder": {PYTHON: ["os.rename('PATH', 'NEW')"], SHELL: ["mv PATH NEW"]},
    "touch": {
        PYTHON: ["Path('PATH').touch()", "os.utime('PATH', (1200000000, 1200000000))"],
        SHELL: ["touch PATH", "touch -d @1200000000 PATH"],
        PERL: ['utime 1200000000, 1200000000, "PATH" or die'],
    },
    "chmod": {
        PYTHON: ["os.chmod('PATH', 0o750)"],
        SHELL: ["chmod 750 PATH"],
        PERL: ['chmod 0750, "PATH" or die'],
    },
}


class Step(NamedTuple):
    """One operation, as a line of Python or else as a command for sh."""

    code: str
    is_python: bool


def spell(spelling: str, reader: str, path: str, new: str, word: str) -> Step:
    """Return the step for one of a reader's spellings. No value may need quotes."""
    values = {"PATH": path, "NEW": new, "WORD": word}
    code = re.sub("|".join(values), lambda match: values[match[0]], spelling)
    if reader in PREFIXES:
        code = f"{PREFIXES[reader]} {shlex.quote(code)}"
    elif reader == C:
        code = f"./{C_PROGRAM} {code}"
    return Step(code, reader == PYTHON)
