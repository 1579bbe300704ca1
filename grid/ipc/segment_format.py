"""Defines the byte layout of a segment, which holds the arguments or results of consecutive tasks.

Users' processes write segments (see `grid.api.pickling.serialize`). The peer never unpickles
anything, but it uses this layout to split and compare segments.

The values are pickled in chunks. A chunk holds either one value or a sequence of scalars. Large
buffers, such as the data of NumPy arrays, are stored outside the pickles. All integers are
little-endian, and the parts come in this order:

1. One `HEAD`.
2. One `CHUNK` record for each chunk, and then one `BUFFER` record for each buffer.
3. The pickle of the classes that the values need.
4. The pickles of the chunks.
5. The buffers, padded so that they start at multiples of `ALIGNMENT`.
"""

import struct

from grid.ipc.wire import CALLS

HEAD = struct.Struct("<2sBBIIQ")
"""The magic bytes, the kind, the flags, the numbers of chunks and of buffers, and the length of the
classes' pickle.
"""
CHUNK = struct.Struct("<QII")
"""The length of a chunk's pickle, its number of scalars (0 if it is a single value), and its number
of buffers.
"""
BUFFER = struct.Struct("<QQ")
"""A buffer's offset from the start of the segment, and its length."""
MAGIC = b"g1"
HAS_REFS = 1
"""This flag is set if the segment's values refer to stored objects or files."""
HAS_FILES = 2
"""This flag is set if the last chunk holds no value. That chunk instead lists the files that the
segment's tasks wrote.
"""
ALIGNMENT = 64
"""The alignment of buffers. It is the size of a cache line, which NumPy and Arrow prefer."""

ONE, MANY, CALL = 0, 1, CALLS
"""The kinds of segment. Each value is a single argument (`ONE`), a tuple of arguments (`MANY`), or
a pair of `args` and `kwargs`, where `kwargs` may be None (`CALL`).
"""
STORED = 3
"""The kind of the segments that `grid.put` stores. Segments are stored and deleted by their hash,
which covers the kind. A stored object therefore has a different hash than an equal argument or
result, and discarding the object never deletes that argument or result.
"""
IN_BLOB = 4
"""The kind of a segment that stands for one large result, which its worker has stored. Its value
has the hash and size of the stored segment, and whether the task was faster than copying that.
"""
