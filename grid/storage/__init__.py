"""The data that a peer stores for jobs: blobs, their copies on other peers, and printed output.

A blob is an immutable file that is named by the hash of its content. Start with `blobs/`, which
stores blobs and transfers them between peers.

Blobs that belong to a job:

- `job_blobs.py` answers a job's processes when they store or request a blob.
- `stored_blobs.py` counts references, so that `grid.discard` frees only unused blobs.
- `read_cache.py` limits the blobs that a peer keeps because it has read them from `grid://`.
- `hard_links.py` makes blobs readable inside a job's sandbox.
- `filling.py` fetches the content of a job's files when its processes open them.
- `copies.py` keeps copies of a job's blobs on other peers, as `copy_plan.py` decides.
- `needed.py` encodes the set of blobs that a job still needs after a checkpoint, which is a saved
  state from which its script can resume.

Other data of a job:

- `payload.py` holds the pickled arguments and results of tasks.
- `exchange.py` safely passes files between a job's processes and the peer.
- `nested_calls.py` keeps a remote task's messages in order while their data is downloaded.
- `job_output.py` holds the job's printed output, for commands such as `grid logs -f`.

File utilities:

- `trees.py` walks and removes folders that a job may be changing.
- `disk.py` replaces small files atomically, and locks folders.
- `disk_health.py` tells whether a failure was caused by a full or failing disk.
"""
