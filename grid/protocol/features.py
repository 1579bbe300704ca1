"""The optional parts of the protocol that this release understands.

Machines of one grid are upgraded at different times. Each peer therefore lists its features in its
hello (`Hello.features`), and a message that belongs to a feature is sent only to peers that list
it. A release that predates the list ignores the field and is read as having no features. Names that
a peer doesn't know are ignored, so adding a feature takes only a name and a phrase here.
"""

from typing import Annotated, Final, TypeAlias

import msgspec

PREPARE: Final = "prepare"
"""The peer answers `Prepare`, and passes on a job that it leads but can't start."""

NEEDS: Final = "needs"
"""The peer understands the message `Needs` and the event `Needed`
(`grid.protocol.gossip.needs`).
"""

FORGET: Final = "forget"
"""The peer answers the methods "forget" and "fetched" of `Ask`: see
grid/peer/jobs/owner_requests.py.
"""

FORMAT_1: Final = "format-1"
"""The peer reads the specs that the release 19180a6 signed (`JobSpec.from_earlier_layout`)."""

ABILITIES: Final[dict[str, str]] = {
    PREPARE: "prepare a job's packages ahead of a takeover",
    FORGET: "remove a job when its owner types `grid forget`",
    NEEDS: "take part in jobs that use later features",
    FORMAT_1: "run jobs left by the first release",
}
"""Each feature of this release, with the words that complete "this machine can't ..." for
people.
"""

SUPPORTED: Final = tuple(ABILITIES)

NEEDS_MAX: Final = 64
"""A job may need this many features, which is far more than there are."""
Names: TypeAlias = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=NEEDS_MAX)
]
"""The features that a job needs, as they are sent and stored."""
