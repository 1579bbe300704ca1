"""The exceptions that the peer raises while it works on jobs.

Each has a stable code for programs, a one-line message for people, and sometimes a hint.
"""

from grid.ipc.errors import CodedError


class PeerError(CodedError):
    """The base of the errors that the peer expects while it runs, stores or replicates a job."""

    code = "failed"


class RefusedError(PeerError):
    """A message broke a rule, or its sender lacked permission. The message had no effect."""

    code = "refused"


class NoRoomError(RefusedError):
    """This machine has no room for a piece of a resumable program's snapshot."""


class BlobLostError(PeerError):
    """A blob is unavailable.

    Either no reachable peer has the blob, or this machine has no room for it.
    """

    code = "blob_lost"


class FencedError(RefusedError):
    """A message comes from an outdated term of leadership, or its sender is not the leader."""

    code = "fenced"


class NotLeadingError(PeerError):
    """This peer has stopped leading the job. An entry that it has proposed for the job's replicated
    log might still be committed.
    """

    code = "not-leader"


class IllegalTransitionError(PeerError):
    """A job or a stage was asked to change to a state that cannot follow its current state."""

    code = "illegal_transition"


def cause_of(error: BaseException) -> BaseException:
    """Return the first exception inside nested exception groups, which trio's nurseries raise."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def in_one_line(error: BaseException) -> str:
    """Return a one-line description of an error for users.

    The exception's type is included, unless it is an OSError or one of this project's exceptions.
    """
    cause = cause_of(error)
    text = " ".join(str(cause).split())
    if isinstance(cause, OSError):
        if cause.strerror and cause.filename:
            return f"{cause.strerror}: {cause.filename}"
        return cause.strerror or text
    if not text:
        return type(cause).__name__
    is_ours = type(cause).__module__.startswith(("grid.", "dht."))
    return text if is_ours else f"{type(cause).__name__}: {text}"
