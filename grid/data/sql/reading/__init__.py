"""Reads the files that are not Parquet, as sequences of Arrow tables (blocks).

The tasks of `convert.py` call `blocks.read`, which picks the reader for a chunk's format. A reader
is a function `blocks(chunk, data, schema)`. It gets a `readers.Chunk` and the open, decompressed
file. `schema` is None in the first pass. If a chunk must be read again, it is the schema of the
whole table, in which the columns that were marked by `columns.guessed` are still text.

A reader doesn't decide what text means. It marks such a column with `columns.guessed`, and its type
is then decided for the whole table. Among its blocks, a reader may yield a `readers.Note` to warn
of a guess.

The readers are the `*_files.py`. `share.py` drives them and writes Parquet. `columns.py` decides
types, with `notations.py`, `times.py` and `schemas.py`. `options.py` checks the user's options, and
`text_uses.py` finds the columns that a query needs as text. `findings.py` words the guesses, and
`advice.py` prints those that concern a query. `foreign_rows.py` and `copies.py` find rows and
files that don't seem to belong to their table.
"""
