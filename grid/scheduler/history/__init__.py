"""Moves the finished work of a long job from the replicas' memory to their disks.

The problem. A replay needs every result since the script's latest checkpoint. If the job's state
held them all, each replica would grow with every call, and so would the time for each snapshot.

The approach. The leader regularly *compacts* finished work. It writes that work into an immutable
blob, called a *volume*, waits until a majority of the replicas has the blob, and logs `Sealed`.
Every replica then removes the work from its state, and keeps only the volume's name. A volume
consists of *fragments*. A fragment holds consecutive segments of one stage with their outcomes, so
a stage that stays open for days is compacted piece by piece.

Volumes never change, but a replay may have to correct what they say, because the script has made
other calls or because a result is lost. It then declares those tasks in the log again. One rule
makes that work:

    The record of a task is taken from the newest place that has a segment with this task.

The job's state is newer than all volumes. A result therefore always comes from the same place as
its arguments, and can't be given to a call with other arguments.

A volume that no machine can supply is treated like any other lost result: its tasks run again.

- `fragments.py` defines the format, and chooses what the next volume takes.
- `compactor.py` writes volumes on the leader.
- `volumes.py` fetches them.

A replay reads them through `grid.scheduler.replay.compacted_record`.
"""
