"""Benchmarks peergrid side by side with rival engines: `python -m benchmarks rivals`.

- `rows.py` defines the measurements and the targets that peergrid should meet.
- `work.py` has the workloads, and `engines/` has one adapter for each engine.
- `host.py` is the process in which an engine runs, and `session.py` sends requests to that process.
- `reaper.py` kills all processes that an engine leaves behind.
- `program.py` runs the rounds of measurements, and `report.py` presents the results.
"""
