"""The admission queue, which decides when and where a job starts.

A workflow tool or a shell loop submits hundreds of jobs. A job that has started holds processes,
and an open replica has files and heartbeats, so most of them must wait *dormant*, with their Raft
groups closed.

Each waiting job is *queued on* one peer: its leader, or its last leader while it is dormant, or
else the connected member with the lowest id. That peer asks machines to reserve the job's
resources. Each machine alone decides which request it grants, so peers that disagree about a job
can't overfill a machine. Nor can they start the job twice, because only its Raft leader starts it.

- `admission.py` lists what a job waits for before it starts, of which the queue comes last.
- `job_queue.py` is this peer's queue. Read it next.
- `plan.py` decides which machines are asked for which jobs. It does no I/O.
- `offers.py` sends those requests, and `reserving.py` answers them on each machine.
- `placement.py` says which machines suit a job.
- `watched.py` decides whether a job that its user watches queues too.
- `capacities.py` remembers what the members offer, so that a job can wait for one that is off.
- `older_hosts.py` leaves a job of the previous release to the older machines.
- `shared_folders.py` queues a script again that has failed on a machine without its folders.
- `machine_facts.py` passes this knowledge to running jobs, which choose machines for retries.
- `starting.py` takes a job from its granted reservation to its start.
- `dormancy.py` has the rules for closing and opening the replicas of waiting jobs.
- `report.py` tells the user of `grid submit -d` what has become of the job.
"""
