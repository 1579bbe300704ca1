"""Starting, feeding and watching a job's processes: environments with its packages, the fork
server, the pool, memory limits.

The code inside those processes is `grid.worker.child`. Start with `pool.py`.
"""
