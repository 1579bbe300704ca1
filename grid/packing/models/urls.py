"""Parses the URLs that name a model's files: `hf://ORG/MODEL[@REVISION][/PATTERN]`."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from grid.ipc.errors import PackError
from grid.packing.inputs import MODEL_SCHEME

MAIN: Final = "main"
"""The revision that Hugging Face's libraries load unless they are given another."""
_URL: Final = re.compile(
    r"hf://(?:models/)?"
    r"(?P<model>\w[\w.-]*(?:/\w[\w.-]*)?+)"
    # A slash normally ends the revision. The hub's own references are the exception.
    r"(?:@(?P<revision>refs/(?:pr|convert)/[^/]+|[^/]+))?"
    r"(?:/(?P<pattern>.*))?",
    re.ASCII,
)
_OTHER_KINDS: Final = ("datasets", "spaces", "buckets", "kernels")


class ModelUrl(NamedTuple):
    """The parts of a URL. `pattern` is a path, folder or glob pattern in the model's repository."""

    model: str
    revision: str
    pattern: str


def parse(url: str) -> ModelUrl:
    """Split a model's URL into its parts. Raises PackError."""
    if (kind := url.removeprefix(MODEL_SCHEME).partition("/")[0]) in _OTHER_KINDS:
        raise PackError(
            f"{url} is one of the hub's {kind}, but only models can be sent with a job",
            "download the files, and give their folder to --file",
        )
    match = _URL.fullmatch(url)
    revision = unquote(match["revision"] or MAIN) if match else ""
    if match is None or not revision.isprintable() or {"", ".", ".."} & {*revision.split("/")}:
        raise PackError(
            f"{url} is not the URL of a model",
            "write hf://ORG/MODEL, or hf://ORG/MODEL@REVISION/PATH",
        )
    return ModelUrl(match["model"], revision, match["pattern"] or "**")
