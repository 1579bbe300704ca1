"""Lists the operations that run while signals arrive, as templates like those of `operations.py`.

A call on a local file never fails with EINTR, so programs don't expect that. It can fail in that
way while a seccomp filter has paused it, if the signal's handler lacks SA_RESTART. Each step here
repeats one operation under such signals, ignores errors as a careless program does, and observes
how often it got each result. A serial run always gives the same counts and files.

| Runner        | The signal                     | Who makes the calls                          |
| ------------- | ------------------------------ | -------------------------------------------- |
| `under_timer` | SIGALRM from a timer           | Python or C code in the job's own process    |
| `children.sh` | SIGCHLD from background steps  | dash                                         |
| `timer.pl`    | SIGALRM from a timer           | Perl                                         |

The field `row` is a number that is unique in the program. It is shorter than a `word`, so that a
light job's files stay small although each append is repeated.
"""

RUNNERS = ("children.sh", "timer.pl")
"""The files of this package that a job with signals needs in the user's folder."""


def _python(expression: str) -> str:
    return f"under_timer(lambda round: {expression})"


def _dash(code: str) -> str:
    return f"dash children.sh '{code}'"


def _perl(code: str) -> str:
    return f"perl timer.pl '{code}'"


# In these appends, `path` is still to be replaced with a file's name or with a role's field.
PYTHON_APPEND = _python("append('{path}', '{row}')")
C_APPEND = _python("c_put('{path}', os.O_APPEND, '{row}')")
SHELL_APPENDS = (_dash("echo {row} >> {path} && echo done"), _perl('put(">>", "{path}", {row})'))


def _to_new_and_existing(append: str, role: str) -> tuple[str, str]:
    return append.replace("{path}", "{new}"), append.replace("{path}", f"{{{role}}}")


PYTHON = (
    _python("os.path.exists('{seen}')"),
    _python("os.path.getsize('{seen}')"),
    _python("os.access('{seen}', os.R_OK)"),
    _python("libc.access(b'{seen}', os.R_OK)"),
    "os.symlink('{target}', '{link}'); " + _python("os.readlink('{link}')"),
    _python("sorted(os.listdir('{dir}'))"),
    _python("first_bytes('{seen}')"),
    *_to_new_and_existing(PYTHON_APPEND, "opened"),
    _python("write('{opened}', round, 20)"),
    _python("(write('{temp}', round, 20), os.remove('{temp}'))"),
    _python("round == 25 and os.remove('{gone}')"),
)
"""Steps that use only Python's own functions, or that only look a file up."""

C_CODE = (
    _python("c_first_bytes('{seen}')"),
    *_to_new_and_existing(C_APPEND, "edited"),
    _python("c_put('{edited}', os.O_TRUNC, round)"),
    _python("(c_put('{temp}', os.O_TRUNC, round), libc.unlink(b'{temp}'))"),
)
"""Steps of Python that open files through the C library, which repeats no call."""

SHELL = (
    _dash("[ -f {seen} ] && echo found"),
    _dash("[ -r {seen} ] && echo readable"),
    _dash("echo {dir}/*"),
    _dash('line=nothing; read -r line < {seen}; echo "$line"'),
    _dash("echo $round > {edited} && echo done"),
    _perl('-s "{seen}"'),
    "ln -s {target} {link}; " + _perl('readlink "{link}"'),
    _perl('names("{dir}")'),
    _perl('first_bytes("{seen}")'),
    _perl('put(">", "{edited}", $round)'),
    _perl('put(">", "{temp}", $round); unlink "{temp}"'),
    _perl('$round == 25 and unlink "{gone}"'),
    *(each for append in SHELL_APPENDS for each in _to_new_and_existing(append, "edited")),
)
