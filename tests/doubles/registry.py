"""A real registry of jobs, whose tables a test can reach."""

from grid.peer.archive.archive import Archive
from grid.peer.job_registry import JobRegistry
from grid.peer.jobs.job_rows import JobRows
from grid.protocol.gossip.job_board import JobBoard


class Registry(JobRegistry):
    def __init__(self, folder, me, pin=lambda owner, blob: None, unpin=lambda owner: None):
        self.board = JobBoard()
        self.archived = Archive(folder, me, pin, unpin)
        super().__init__(folder, me, self.board, self.archived)
        self.rows = JobRows(self, self.archived)
