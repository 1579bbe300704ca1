"""Sends a script's calls to the peer, and returns their results.

A stage holds the calls of one `map`, or the submitted calls of one function. `grid.api.calls`
creates the stages. Start with `stage.py`.

- `stage.py` is the base class, which batches pickled arguments and sends them.
- `map_stage.py` is the stage of a `map`, and `feed.py` fills it from the map's iterables.
- `input_reads.py` finds the input files that a task's arguments name.
- `previews.py` gives the small maps of a restarted script their recorded results.
- `progress.py` shows the progress of long maps in a notebook.
- `submit_stage.py` is the stage of submitted calls, with their futures.
- `futures.py` is the base class of those futures.
- `dependents.py` holds back the calls that have futures as arguments. `inherited_files.py` gives
  them the files of the calls before them, and `dependent_map.py` maps over futures.
- `outcomes.py` holds results and errors until a thread asks for them to be unpickled.
- `stored_results.py` tracks references to large results that remain on their machines.
- `ordered_wait.py` makes `wait` and `as_completed` repeatable when a script is run again.
- `checked_table.py` keeps newer variables out of the arguments of a pool with `--as-is`.
"""
