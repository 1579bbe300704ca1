"""Packs what a script or a notebook needs on other machines: its modules, the files that they
mention, and a lock file of its packages.

Both `cli.packing` (`grid submit`) and `grid.peer.commands.attached` (`grid.connect()`) use it.
Start with `imports.py`.
"""
