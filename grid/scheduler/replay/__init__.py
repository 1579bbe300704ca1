"""Running a job's script again from the start, after its leader died, with every recorded result in
place of its task.

`replayer.py` does it for the scheduler; `matching.py` decides, without I/O, which recorded call the
script's next call is. `output.py` and `files.py` do the like for what it prints and asks of
grid://.
"""
