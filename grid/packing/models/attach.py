"""Downloads the models that a submission names, and lists their files.

A model is named as in `--file hf://ORG/MODEL/PATTERN`, and comes from the Hugging Face Hub.

- A revision is resolved to a commit once, here. All of the model's files come from that commit.
- The files in the user's Hugging Face cache are then staged like any other input files.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.ipc.patterns import is_hidden
from grid.ipc.phrases import command, first_few, format_size, plural, warning_note
from grid.packing.models import hub, urls
from grid.packing.submission import Submission
from grid.packing.terms import InputPaths, NamedFiles, OrderedSet, ReadersNote, Show
from grid.protocol.traits import Trait

FILES_MAX: Final = 2000
"""The maximum number of files from one model. Each is a separate download, from the hub and between
peers. A repository with more files is a collection, of which a job needs only a part.
"""
SHOWN_MAX: Final = 8
"""The number of a model's files that an error lists by name."""


def attach(submission: Submission, staging: Path, show: Show) -> InputPaths:
    """Return the paths of the files that `submission.models` names, by their names in the manifest.

    The submission gets a note for each model, and the settings that models need.
    `show` receives lines that describe the progress. Raises PackError.
    """
    # This maps each model, and then each revision, to the patterns of the files to send.
    globs_by_model: dict[str, dict[str, list[str]]] = {}
    for model, revision, pattern in map(urls.parse, submission.models):
        globs_by_model.setdefault(model, {}).setdefault(revision, []).append(pattern)
    files: NamedFiles = {}
    try:
        with hub.connect() as client:
            for model, revisions in globs_by_model.items():
                # The names follow the layout of Hugging Face's cache, where libraries look.
                folder = patterns.MODELS + "--".join(["models", *model.split("/")])
                commits = {}
                for revision, globs in revisions.items():
                    listing = client.list_files(model, revision)
                    paths = _download(client, model, listing, globs, show)
                    submission.notes += _notes(model, listing, paths)
                    commits[revision] = listing.commit
                    for name, path in paths.items():
                        files[f"{folder}/snapshots/{listing.commit}/{name}"] = path
                for name, commit in _references(commits).items():
                    files[f"{folder}/refs/{name}"] = path = staging / f"reference-{len(files)}"
                    path.write_text(commit)
                if submission.options.get("network") and urls.MAIN not in revisions:
                    submission.notes.append(
                        warning_note(
                            f"with --network, the job asks the hub for the newest {model}: "
                            f"load it with revision={next(iter(commits.values()))!r}"
                        )
                    )
    except OSError as error:
        raise PackError(
            f"the job's models can't be packed: {error}",
            "check the disk's free space and permissions, and submit again",
        ) from None
    submission.needs.append(Trait.MODELS)
    # These name folders of this machine, and would hide the cache that each machine provides.
    for name in ("HF_HOME", "HF_HUB_CACHE"):
        submission.env.pop(name, None)
    return {name: str(path) for name, path in files.items()}


def _download(
    client: hub.Hub, model: str, listing: hub.Listing, globs: list[str], show: Show
) -> NamedFiles:
    """Return the local path of each of the model's files that one of the patterns matches."""
    # Dotfiles such as .gitattributes are left out, as they are from all inputs.
    names = sorted(name for name in listing.names if not is_hidden(name, is_file=True))
    chosen: OrderedSet = {}
    for pattern in globs:
        if not (matched := list(filter(patterns.matcher(pattern), names))):
            holder = (
                "the hub was not reached, and the cache" if listing.is_cached_copy else "the model"
            )
            raise PackError(
                f"no file of hf://{model} matches {pattern}",
                f"check the pattern: {holder} has {first_few(names, SHOWN_MAX) or 'no files'}",
            )
        chosen |= dict.fromkeys(matched)
    if len(chosen) > FILES_MAX:
        raise PackError(
            f"hf://{model} has {len(chosen):,} files to send, but the limit is {FILES_MAX:,}",
            f"name the files that the job needs: --file hf://{command(model)}/PATTERN",
        )

    def progress(name: str, done: int, total: int) -> None:
        show(f"Downloading hf://{model}/{name}: {format_size(done)} of {format_size(total)}")

    return {
        name: client.download(model, listing.commit, name, partial(progress, name))
        for name in chosen
    }


def _references(commits: dict[str, str]) -> dict[str, str]:
    """Return the names under which the job finds a model's commits, given each revision's commit.

    If a job has one commit of the model, a script gets that commit without naming a revision.
    """
    first, *others = dict.fromkeys(commits.values())
    named = {revision: commit for revision, commit in commits.items() if revision != commit}
    return named if others else {urls.MAIN: first} | named


def _notes(model: str, listing: hub.Listing, paths: NamedFiles) -> list[str]:
    size = format_size(sum(path.stat().st_size for path in paths.values()))
    note = (
        f"sent with the job: hf://{model}@{listing.commit} ({plural(len(paths), 'file')}, {size})"
    )
    readers = "all members of the grid can read these files"
    if listing.is_cached_copy:
        note += "; the hub was not reached, so only cached files are sent"
        return [note, ReadersNote(readers)]
    if listing.restriction:
        return [note, ReadersNote(f"the model is {listing.restriction}, but {readers}")]
    return [note]
