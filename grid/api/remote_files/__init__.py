"""Reads and writes files whose contents the peer holds: `grid://` paths and ranges of blobs."""
