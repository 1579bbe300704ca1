"""The byte layout of a segment, which users' processes write and a peer reads without unpickling.

Layout, little endian: HEAD, CHUNKs, BUFFERs, the pickled classes, the chunks' pickles, padding, the
buffers. A chunk is the pickle of one value (count 0) or of a sequence of `count` scalars.
"""

import struct

from grid.ipc.wire import CALLS

HEAD = struct.Struct("<2sBBIIQ")
"""Magic, kind, flags, number of chunks, number of buffers, length of the classes' pickle."""
CHUNK = struct.Struct("<QII")
"""Length of the pickle, count of values (0: one bare value), number of its buffers."""
BUFFER = struct.Struct("<QQ")
"""Offset from the segment's start, length."""
MAGIC = b"g1"
HAS_REFS = 1
HAS_FILES = 2
"""The last chunk is no value: it says which files its values' tasks left."""
ALIGNMENT = 64
"""A cache line, and what numpy and Arrow ask for."""

ONE, MANY, CALL = 0, 1, CALLS
"""What an item is: the only argument, a tuple of arguments, or (args, kwargs or None)."""
STORED = 3
"""The kind of what `grid.put` stores: to discard that never deletes an equal argument or result."""
