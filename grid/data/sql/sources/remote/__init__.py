"""Reads tables that are stored at `s3://` and `https://` URLs, where they are.

A task lists the table's objects with their sizes and versions. Each object becomes a `grid.File`
that fetches only the byte ranges that are read, and fails if the object's version has changed. All
other code treats these files like any others.

- `tables.py` finds the files of a table. Start with this file.
- `objects.py` makes a file from an object, and decides which machines may read it.
- `s3.py` and `web.py` speak to the servers, with the limits and messages in `failures.py`.
"""
