"""The grid's shared file system, whose paths start with `grid://`.

File names and file contents are stored separately. The *catalogue* is a table that maps each path
to the hash of the file's content. A group of peers replicates the catalogue with Raft. Content is
stored as a *blob*, a file named by its hash, on up to three peers. The file system runs no
background task and sends no message until it is first used. Start with `catalogue.py`.

The catalogue:

- `catalogue.py` has the operations, and merges two catalogues after a network split.
- `table.py` holds the paths, and compresses those of small files that are stored in packs.
- `events.py` defines the operations that are stored in the Raft log.
- `answers.py` computes listings and health reports.
- `replica.py` runs one Raft replica of the catalogue.
- `group.py` creates and joins the group of replicas, and recovers from the loss of a majority.
- `last_replicas.py` remembers the group's last known members, which the recovery needs.
- `client.py` sends changes and queries to the group's leader.

The contents:

- `contents.py` writes and reads files for this machine's processes.
- `holdings.py` stores this peer's copies of blobs.
- `scrub.py` finds and repairs damaged copies.
- `plan.py` decides which peers should hold copies, and `repair.py` carries that out on the leader.

Requests and permissions:

- `service.py` answers this machine's commands and jobs.
- `node.py` builds all the parts on one peer, and answers other peers.
- `messages.py` defines the requests between peers, and `peers.py` sends them.
- `access.py` decides which peer may make which request.
- `leader_claims.py` decides whether to believe a peer's claims about the catalogue.
- `views.py` signs the definitions of SQL views.
"""
