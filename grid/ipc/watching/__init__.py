"""The formats by which users see what a job is doing. `task_notes.py` names a failed task."""
