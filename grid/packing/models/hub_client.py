"""A program that lists and downloads a model's files with the library `huggingface_hub`.

The library supplies the user's cache, token, endpoint and offline mode, and it resumes and retries
downloads. The program may run in an environment without peergrid, so it imports nothing from there.

Each line of stdin is a JSON list with the name of a function in `REQUESTS` and its arguments. Each
line of stdout is a JSON list that begins with one of these words:

    ["ready"]                     The library has been imported.
    ["progress", bytes, total]    A download is under way.
    ["done", result]              The request has succeeded.
    ["failed", message, hint]     The request has failed.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from huggingface_hub import HfApi, constants, errors, hf_hub_download
from tqdm import tqdm

ASK_S_MAX: Final = 30.0
"""The time after which a hub that doesn't describe a model counts as unreachable."""
LOG_IN: Final = "set HF_TOKEN, or type: hf auth login"


def list_files(model: str, revision: str) -> dict[str, Any]:
    """Return the fields of `hub.Listing`. If the hub can't be reached, describe the cached copy."""
    folder = Path(constants.HF_HUB_CACHE, "--".join(["models", *model.split("/")]))
    reference = folder / "refs" / revision
    try:
        info = HfApi().model_info(model, revision=revision, timeout=ASK_S_MAX)
    # The classes of network errors depend on the HTTP library, which varies between releases.
    except Exception as error:
        if _is_refusal(error):
            raise
        commit = reference.read_text() if reference.is_file() else revision
        snapshot = folder / "snapshots" / commit
        names = [str(path.relative_to(snapshot)) for path in snapshot.rglob("*") if path.is_file()]
        if not names:
            raise
        return {"commit": commit, "names": names, "is_cached_copy": True}
    # Files are downloaded by commit, and the library then doesn't record the revision's name. The
    # record lets a later submission without a network find the commit.
    if revision != info.sha:
        with contextlib.suppress(OSError):
            reference.parent.mkdir(parents=True, exist_ok=True)
            temporary = reference.with_name(f"{reference.name}.{os.getpid()}.tmp")
            temporary.write_text(str(info.sha))
            temporary.replace(reference)
    names = [file.rfilename for file in info.siblings or ()]
    if info.private:
        restriction = "private"
    elif info.gated:
        restriction = "gated"
    else:
        restriction = ""
    return {"commit": info.sha, "names": names, "restriction": restriction}


def download(model: str, commit: str, name: str) -> str:
    """Return the path of a file in the cache. The hub is asked only if the file isn't there."""
    return str(hf_hub_download(model, name, revision=commit, tqdm_class=_Progress))


REQUESTS: Final[dict[str, Callable[..., Any]]] = {"list": list_files, "download": download}


class _Progress(tqdm):  # type: ignore[misc]
    """A progress bar that reports its numbers instead of drawing itself."""

    def __init__(self, *arguments: Any, name: str = "", **options: Any) -> None:
        super().__init__(*arguments, **options | {"disable": False, "file": io.StringIO()})

    def display(self, *_: Any, **__: Any) -> None:
        _send("progress", int(self.n), int(self.total or 0))


def _is_refusal(error: Exception) -> bool:
    """Return whether asking again would get the same error, unlike after an outage."""
    if isinstance(error, errors.HfHubHTTPError):
        status: int = error.response.status_code
        return status < 500 and status != 429
    return isinstance(error, errors.HFValidationError)


def _explain(error: Exception, model: str, revision: str) -> tuple[str, str]:
    """Return the message and the hint for a failed request."""
    url = f"hf://{model}"
    page = f"{constants.ENDPOINT}/{model}"
    if isinstance(error, errors.LocalEntryNotFoundError) and isinstance(error.__cause__, Exception):
        error = error.__cause__
    reason = " ".join(str(error).split()) or type(error).__name__
    match error:
        case errors.GatedRepoError():
            return f"{url} is gated, and you have no access", f"ask for it at {page}, and {LOG_IN}"
        case errors.RevisionNotFoundError():
            return (
                f"{url} has no revision {revision}",
                f"give a branch, tag or commit that {page} lists",
            )
        # The hub answers 401 for an unknown model too, so that private names stay secret.
        case errors.HfHubHTTPError() if error.response.status_code in (401, 404):
            return (
                f"the model {url} doesn't exist at {constants.ENDPOINT}, or it is private",
                f"check its name; for a private model, {LOG_IN}",
            )
        case errors.OfflineModeIsEnabled():
            return (
                f"{url} is not in this machine's cache, and Hugging Face's offline mode is on",
                "unset HF_HUB_OFFLINE and TRANSFORMERS_OFFLINE",
            )
        case _ if _is_refusal(error):
            return f"the request for {url} was refused: {reason}", "check its name and your token"
        case OSError(filename=str()):
            return (
                f"{url} can't be saved: {reason}",
                f"make room in {constants.HF_HUB_CACHE}, or set HF_HUB_CACHE to another folder",
            )
    return (
        f"{url} can't be downloaded from {constants.ENDPOINT}: {reason}",
        "check this machine's network and HF_ENDPOINT, and submit again",
    )


def _send(*fields: Any) -> None:
    # The line is written in one call, because downloads report from other threads.
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Answer requests until stdin is closed."""
    _send("ready")
    for line in sys.stdin:
        request, model, revision, *more = json.loads(line)
        try:
            _send("done", REQUESTS[request](model, revision, *more))
        except Exception as error:
            _send("failed", *_explain(error, model, revision))


if __name__ == "__main__":
    main()
