"""The steps by which the leader of a Raft group adds, promotes and removes members.

A Raft group is a set of peers that keep copies of one log. Its configuration lists the voters,
which elect the leader and count towards a majority, and the learners, which only receive the log.
Each job has such a group (see `repair.py`). So does the catalogue of file names in `grid://`, the
grid's shared filesystem (see `grid.filesystem.group`). A leader calls this module regularly, and
each time takes at most one of these steps:

1. Remove a member that is lost. The caller decides which member is lost. That is because job groups
   and the catalogue's group differ in their timeouts and in how they detect a lost peer.
2. Otherwise, promote a learner that has caught up with the log.
3. Otherwise, if the group is too small and has no learner, add a peer as a learner. The caller
   finds that peer and asks it to join.

A new member starts as a learner because its log is empty. It can't acknowledge new entries until it
has caught up. If it were a voter, it could nevertheless raise the number of voters needed for a
majority. This module does no I/O.
"""

from __future__ import annotations

from grid.replication.raft.messages import Config, NodeId, config_of
from grid.replication.raft.raft import Raft


def is_settled(raft: Raft) -> bool:
    """Return whether the latest configuration is committed, so that another change may begin."""
    return raft.log.config_index <= raft.commit


def next_config(
    raft: Raft, size: int, lost: NodeId | None, recruit: bytes | None = None
) -> Config | None:
    """Return the configuration after removing `lost` or promoting a learner, or None if neither is
    due.

    The group should have `size` voters. If it has that many already, a learner that has caught up
    is removed instead of promoted. The exception is a learner on the peer `recruit`, which is
    promoted even if the group is full. A job's leader names a recruit when none of the voters can
    run the job.
    """
    config = raft.log.config
    if lost is not None:
        return without(config, lost)
    for learner in config.learners:
        if raft.caught_up(learner):
            is_wanted = len(config.voters) < size or learner.peer == recruit
            return promoted(config, learner) if is_wanted else without(config, learner)
    return None


def has_vacancy(config: Config, size: int) -> bool:
    """Return whether a learner should be added to a group that is meant to have `size` voters."""
    return not config.learners and len(config.voters) < size


def with_learner(config: Config, node: NodeId) -> Config:
    """Return `config` with `node` added as a learner."""
    return config_of(config.voters, (*config.learners, node))


def promoted(config: Config, learner: NodeId) -> Config:
    """Return `config` with `learner` turned into a voter."""
    return config_of((*config.voters, learner), set(config.learners) - {learner})


def without(config: Config, node: NodeId) -> Config:
    """Return `config` with `node` removed, whether it is a voter or a learner."""
    return config_of(set(config.voters) - {node}, set(config.learners) - {node})
