"""The messages that peers send each other, and the checks that a peer makes before it trusts one.

A peer is the daemon that runs on each machine. A job is a submitted script, and its leader is the
peer that runs the script and hands out its tasks. This package does no I/O. Start with the first
three files:

- `job.py` defines a job's signed description (its spec), its states and its outcome.
- `messages.py` defines every message between peers.
- `signed.py` defines the signed statements with which tasks are handed out and reported.
- `grant_chain.py` proves that a peer received its tasks, directly or indirectly, from a leader.
- `detour.py` keeps messages in order while some of them go through a third peer.
- `branches.py` proves who leads a job, and chooses between two histories of one job.
- `lineage.py` proves that a peer was chosen to store a copy of a job's log.
- `reports/` defines what machines report about their work.
- `gossip/` checks and stores the announcements by which peers learn of jobs.
- `policy.py` decides whether a peer may run a job.
- `lifecycle.py` has a job's phases and their transitions, and `queueing.py` its wait in the queue.
- `restarts.py` records each time that a program starts over.
- `program_note.py` defines the note that leads to a resumable program's snapshots.
- `resources.py` describes what tasks need, and `occupancy.py` who holds it on a machine.
- `evidence.py` proves that a peer has returned a wrong result.
- `env_encryption.py` encrypts a job's environment variables.
- `answers.py` validates another peer's JSON answers about jobs.
- `listing.py` defines the format of long lists of output files.
- `transcript.py` hashes the output that a user has already seen.
- `checkout.py` defines what a job knows of its Git repository.
- `traits.py` names the kinds of job.
- `job_needs.py` decides which releases may work on a job.
- `updates.py` finds outdated machines.
- `codec.py`, `errors.py` and `limits.py` hold the encoding, the exceptions and the limits.
"""
