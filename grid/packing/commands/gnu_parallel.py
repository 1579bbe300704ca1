"""Tells users of GNU parallel and sbatch how to spell what they have typed for `grid submit`.

The tables here supply the hints of the errors that such a line causes.
"""

from __future__ import annotations

from typing import Final

OPTIONS: Final = {
    "--colsep -C --header --csv --link": "for a CSV or TSV table, write: --each-row FILE",
    "--arg-file": "write: --each-line FILE",
    "-a": "for sbatch's option, write: --array NUMBERS. For parallel's, write: --each-line FILE",
    "--delimiter": "for items that end in NUL, write: -0 --each-line FILE",
    "--halt --halt-on-error": "to stop at the first failure, write: --fail-fast",
    "--max-procs -P": "write: --jobs N",
    "--joblog --results": "each job has a log, which you see with: grid tasks JOB",
    "--resume --resume-failed --retry-failed": "write: --reuse JOB --keep-results-of PROGRAM",
    "--pipe --pipepart --pipe-part --block": "cut the input with split, and write: --each 'x*'",
    "--max-args -X --xargs": "put each command's arguments into a row of --each-row FILE",
    "-n -N": "for cores, write: --cpus N. For several arguments at a time, write: --each-row FILE",
    "--keep-order -k": "leave it out, because the output is always in the order of the items",
    "--bar --eta --progress": "leave it out, because a terminal always shows the progress",
    "--sshlogin -S --sshloginfile --slf": "all machines take part, unless you write: --tag T",
    "--transfer --return --trc --basefile": "named files are sent. For others, write: --file PATH",
    "--dryrun": "write: --dry-run",
    # The remaining options are sbatch's.
    "--cpus-per-task -c --ntasks": "write: --cpus N",
    "--mem --mem-per-cpu": "for all the memory of one run, write: --memory SIZE",
    "--gres -G": "write: --gpus N",
    "--time -t": "for the time limit of each run, write it as in: --task-timeout 90m",
    "--job-name -J": "write: --name NAME",
    "--export": "write: --env NAME=VALUE",
    "--partition -p --constraint": "all machines take part, unless you write: --tag T",
    "--mail-type --mail-user": "write: --notify COMMAND",
    "--wrap": "write: -- sh -c COMMAND",
    "-o -e --error": "name the files for a script's output in its #SBATCH lines",
}
"""Maps groups of options to the advice for them."""
SOURCES: Final = {
    ":::": "for a list of values, put --each-value a,b,c before the command",
    "::::": "for the lines of a file, put --each-line FILE before the command",
    ":::+": "for values that belong together, put --each-row FILE before the command",
    "::::+": "for lines that belong together, put --each-row FILE before the command",
}
"""Maps the words that begin GNU parallel's lists of items to the advice for them."""


def advice(option: str) -> str:
    """Return the advice for an option that `grid submit` lacks, or "" if there is none."""
    return next((text for names, text in OPTIONS.items() if option in names.split()), "")
