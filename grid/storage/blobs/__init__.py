"""A peer's store of blobs, and the code that transfers blobs between peers.

A blob is an immutable file that is named by the BLAKE3 hash of its content. Blobs hold a job's
code, inputs and results, and the contents of the files in `grid://`, the grid's shared filesystem.
Start with `store.py`.

The local store:

- `blob.py` defines blob names, chunks and errors.
- `store.py` stores and reads blobs, and evicts them when the disk quota is reached.
- `layout.py` decides the paths of the store's files.
- `disk.py` performs the file operations, through an interface that tests can replace.
- `room.py` counts the disk space in use against the quota.
- `pins.py` records which blobs must not be evicted, and for whom.
- `small.py` keeps small blobs in memory, or together in spill files.

Transfers between peers:

- `fetch.py` is the entry point for downloading a blob.
- `transfer.py` downloads one blob and verifies it.
- `swarm.py` decides which chunk of a large blob to request from which peer.
- `writer.py` writes the chunks to disk as they arrive.
- `export.py` writes them to a file outside the store instead, for a job's user.
- `partials.py` tracks interrupted downloads, so that they can be resumed.
- `serving.py` answers other peers' read requests.
- `checked.py` verifies reads on behalf of peers that download only part of a blob.

A job's input files:

- `manifest.py` parses and validates the list of input files.
- `inputs.py` makes input files available when a task needs them.
- `extract.py` safely copies input files out of the blobs that contain them.
"""
