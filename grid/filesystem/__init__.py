"""`grid://`, the grid's file system: replicated names (the catalogue) over replicated blobs.

Read `catalogue.py` first. `replica.py` keeps it with Raft, `group.py` decides where, `holdings.py`
keeps the contents, `repair.py` has them copied, and `service.py` answers this machine's processes.
`access.py` and `witnesses.py` say who is believed.
Nothing runs, and nothing is sent, until somebody uses it.
"""
