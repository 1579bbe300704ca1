"""The journal, which is the file in which one member of a Raft group stores its log.

`journal.py` creates, opens and appends to journals, and recovers from disk errors. Start there.
`format.py` defines the checksummed file format, and distinguishes an interrupted write from
corruption.
"""
