"""Errors of the job layer: a stable code for programs, one line for people, perhaps a hint."""

from grid.ipc.errors import CodedError


class PeerError(CodedError):
    """The base of the errors that the peer expects while it runs, stores or replicates a job."""

    code = "failed"


class RefusedError(PeerError):
    """A message broke a rule, or names something its sender may not touch. Nothing changed."""

    code = "refused"


class BlobLostError(PeerError):
    """A blob can't be had now: no peer that answers holds it, or there is no room for it."""

    code = "blob_lost"


class FencedError(RefusedError):
    """The message belongs to an epoch that is over, or to a peer that does not lead it."""

    code = "fenced"


class NotLeadingError(PeerError):
    """This peer does not lead the job's log any more; a proposed event may still be committed."""

    code = "not-leader"


class IllegalTransitionError(PeerError):
    """A job or stage was asked to go where its state table has no way."""

    code = "illegal_transition"


def cause_of(error: BaseException) -> BaseException:
    """Return the first error inside the groups that nurseries made of it."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def in_one_line(error: BaseException) -> str:
    """Return what people are told of an error; for unexpected ones that includes the type."""
    cause = cause_of(error)
    text = " ".join(str(cause).split())
    if isinstance(cause, OSError):
        return (
            f"{cause.strerror}: {cause.filename}"
            if cause.strerror and cause.filename
            else cause.strerror or text
        )
    is_ours = type(cause).__module__.startswith(("grid.", "dht."))
    return (
        text
        if is_ours and text
        else f"{type(cause).__name__}: {text}"
        if text
        else type(cause).__name__
    )
