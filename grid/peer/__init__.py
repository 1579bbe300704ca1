"""The peer, which is the daemon that runs on each machine of a grid.

This is the top layer of `grid`: it builds and connects the components from the other packages. It
also answers the user's commands. A *blob* is a stored file that is named by its hash, and a job's
*leader* is the peer that runs its script. Start reading at `peer.py`.

- `assembly/` builds the parts. Each part declares its messages, commands and background tasks in
  the tables of `wiring.py`.
- `reports.py` tells the user that the peer is ready. `upkeep.py` does its periodic maintenance, and
  `leaving.py` hands over its work before it leaves.
- `control.py` is the Unix socket on which the commands of this machine's user arrive. `params.py`
  checks their parameters, and `commands/` handles them.
- `router.py` passes each message from another peer to its handler, and `asking.py` sends requests.
- `job_registry.py` is the table of all jobs that this peer knows. `hosted_job.py` is its record of
  one with a replica here, and `job_folders.py` writes their folders.
- `jobs/` accepts and stores jobs, runs their scripts, and answers questions about them. `archive/`
  keeps the jobs that have ended.
- `kept/` repairs the copies of ended jobs across the grid, and makes their removal known.
- `takeover/` finds another machine that can continue a job.
- `queue/` decides when and on which machine a job starts.
- `shell_calls/` is a part of the embedded grid, and lets the calls from a shell use other machines.
- `steps/` lets a job wait for earlier jobs, and gives it their files.
- `wheels/` gets packages from other members for a machine without an index, and supplies them.
- `rest/` stops the work of a machine that is paused, in use, or about to be taken away.
- `members/` joins a grid, and invites, renews and revokes its members.
- `usage/` counts the work that this machine does for each owner, and `owners.py` labels owners.
- `gpus/` watches who uses the GPUs that this machine offers.
- `offered.py` describes the settings that can change while the peer runs.
- `notification.py` is the file that holds the command of `grid submit --notify`.
- `reuse/` prepares a job that takes an earlier job's results.
- `metrics_option.py` checks the address at which `watching/metrics/` serves metrics.
- `policy/` decides whom this peer trusts and what each member may do here.
- `home.py` describes the peer's folder on disk, and `migration/` upgrades a folder that an older
  release wrote. A job's data in that folder may become unreadable. Such data can still refer to
  stored files. `aside_blobs.py` protects those files from deletion.
- `machine.py` is the peer's interface to the real machine. Tests that simulate a whole grid in one
  process can replace it.
- `embedded.py` is a separate program. It serves `python job.py` without a peer or a network.
  `embedded_job.py` builds its parts.
"""
