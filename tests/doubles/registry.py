"""A real registry of jobs, with a board and an archive of its own."""

from dht.core.identity import short_id
from grid.ipc.phrases import series
from grid.peer.archive.archive import Archive
from grid.peer.job_registry import JobRegistry
from grid.peer.jobs.job_rows import JobRows
from grid.peer.owners import Owners
from grid.protocol.gossip.job_board import JobBoard


def _short_ids(peers):
    return series(map(short_id, peers))


class Registry(JobRegistry):
    def __init__(self, folder, me, pin=lambda owner, blob: None, unpin=lambda owner: None):
        archive = Archive(folder, me, pin, unpin)
        super().__init__(folder, me, JobBoard(), archive, _short_ids, Owners())
        self.rows = JobRows(self, self.archived)
