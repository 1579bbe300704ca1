"""The rules by which `grid.worker.slots` divides this machine among owners and their jobs.

None of these files does I/O or reads a clock.

- `turns.py` decides whose task gets a resource next. Start here.
- `reservations.py` keeps resources for a job that is about to start, and for its script.
- `idleness.py` decides when such a script only waits, so that it can lend its slots.
- `queries.py` leaves a slot to a query between its stages.
- `bids.py` lets a job take its turn although its tasks are still on another machine.
- `meter.py` measures what each job has used.
- `gpus.py` assigns GPUs, whole or in parts, to worker processes.
- `gpu_users.py` works out whether programs outside the grid use a GPU.
- `idle.py` decides when idle workers must give up their memory.
- `memory.py` decides which tasks stop when memory runs short, and how many run after that.
"""
