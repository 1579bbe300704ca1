"""Reads and writes files whose contents are held by the peer.

- `fs.py` has the operations on `grid://`, the grid's shared filesystem.
- `fs_link.py` sends the requests of those operations to the peer.
- `packs.py` has the format of the blobs that contain many small files.
- `extents.py` reads files that consist of byte ranges of stored data, and fetches them on demand.
"""
