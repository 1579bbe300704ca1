"""Accepts, stores and leads the jobs on this peer, and answers questions about all jobs.

A job's calls, results and output are recorded in a Raft log. Several peers store a replica of that
log. The peer that leads the log also runs the job's script.

The life of a job:

- `submission.py` turns a packed script into a signed job, and chooses the peers for its replicas.
- `hosted_jobs.py` watches the replicas that this peer stores. `leading.py` starts a job's run
  when this peer becomes the leader.
- `output_gaps.py` fetches the output that a replica has missed.
- `rival_outcomes.py` gives up an outcome that another branch of the job overrules.
- `copy_requests.py` keeps copies of a job's blobs for its leader.
- `led_jobs.py` handles the communication with other peers for each job that this peer leads. It
  uses `verification.py` for `--verify`.
- `hubs.py` combines the messages between a leader and its helpers, once the helpers are many.
- `gossip.py` spreads announcements of jobs through the grid, and `leader_check.py` checks a peer's
  claim to be a job's leader.
- `held_files.py` keeps this machine's share of a job's output files after the job has ended.
- `job_messages.py` passes other peers' messages to the runs, the helper and the replicas.

Questions about jobs:

- `job_answers.py` answers questions about the jobs that this peer has.
- `queue_reasons.py` says why a job waits in the queue (`grid.peer.queue`).
- `row_reasons.py` adds a short reason to each waiting job in a list.
- `file_servers.py` finds the unresponsive shared folders that block a job.
- `snapshots.py` collects the files of a running job from its machines.
- `queries.py` finds the peer that can answer a question about any job.
- `job_rows.py` lists this peer's jobs, and `job_list.py` merges the peers' lists for `grid jobs`.
- `cancellations.py` repeats a user's `grid cancel` to every history of the job.
"""
