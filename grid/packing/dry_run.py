"""Lists the files and variables that a job would be sent, for `--dry-run`."""

from __future__ import annotations

from collections.abc import Iterable

from grid.ipc import dotenv_templates
from grid.ipc.inherited_variables import short_name
from grid.packing import inputs
from grid.packing.prepared import Prepared
from grid.packing.terms import ConfinedSpec, Notes


def listing(prepared: Prepared, sent: Iterable[str], own: Iterable[str], stdin: str) -> Notes:
    """Return a line for each file. All paths are absolute.

    `own` are the files among the `sent` that single commands get, and `stdin` is the job's input.
    """
    collector = prepared.collector
    # A later reason replaces an earlier one.
    reasons = dict.fromkeys(sent, "a shared library, a database's journal or an earlier result")
    known = dict.fromkeys(own, "an item or an argument names it")
    known |= dict.fromkeys(prepared.submission.project, "--as-is sends the project")
    for group in collector.groups.values():
        files = (group.files or {}) | ((group.fallback and group.fallback.files) or {})
        known |= dict.fromkeys(files, f"the job names {group.label}")
    reasons |= {path: known[path] for path in reasons if path in known}
    # An input from elsewhere, such as /data/a.csv, is not among the `sent`.
    for spec, base in prepared.specs:
        reason = f"--file or the header names {spec}"
        found = inputs.find([(spec, base)], base, [], collector.gate, prepared.folders.walk)
        reasons |= dict.fromkeys(
            found.values(), spec.reason if isinstance(spec, ConfinedSpec) else reason
        )
    reasons |= {str(path): "the job's code" for path in prepared.code if str(path) in reasons}
    if stdin:
        reasons[stdin] = "the job's stdin"
    lines = sorted(f"  {collector.shown(path)}  ({reason})" for path, reason in reasons.items())
    lines += [f"  {url}  (a model)" for url in inputs.models(prepared.specs)]
    notes = ["these files would be sent:", *lines] if lines else ["no file would be sent"]
    # A note of its own names the entries of a `.env`.
    carriers = dotenv_templates.FILES, dotenv_templates.PREFIX
    variables = (name for name in prepared.submission.env if not name.startswith(carriers))
    names = ", ".join(sorted(map(short_name, variables)))
    return [*notes, f"these variables would be sent: {names}"] if names else notes
