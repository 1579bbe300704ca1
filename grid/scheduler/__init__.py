"""Runs one job on its *leader*, the peer that runs the job's script and decides where tasks run.

A *peer* is the daemon on one machine. A *stage* is the set of tasks of one `map`, or the submitted
calls of one function. A *blob* is a stored file or object that is named by the hash of its content.

This package executes tasks through `grid.worker` and writes the job's replicated log through
`grid.replication`. It knows nothing about the peer (`grid.peer`) that uses it. Start reading with
`execution.py`, and continue with `tasks/dispatcher.py` and `helpers/helpers.py`.

- `job_run.py` is a job on its leader, and `job_life.py` owns its phase and outcome on any peer.
- `execution.py` builds and runs one attempt at the job, and `conclusion.py` writes its outcome.
- `extension.py` defines how a feature takes part in a run, and `extension_list.py` lists them.
- `driver.py` starts the script's process and reads its requests.
- `script.py` holds that process, which may outlive its run if it has made no call.
- `resigning.py` has the script start again, and `restart_record.py` counts a job's restarts.
- `script_files.py` stores the files that the script has left, and has other machines copy them.
- `producer.py` turns the calls of the script, or of a task, into tasks, and sends the results back.
- `delivery.py` orders those results and limits how many are in flight.
- `scheduler.py` connects the job's tasks to the workers on this machine.
- `ledger.py` knows which tasks exist and which of them are finished.
- `recorder.py` writes the job's events to its log.
- `checkpoints.py` serves `grid.checkpoint` and `grid.resume`, and `task_checkpoints.py` does so for
  tasks.
- `lost_blobs.py` restarts the script when a blob that it needs is lost.
- `local_gpus.py` gives this machine's GPUs to a job that runs without a real grid.
- `summary.py` and `waiting.py` describe a job for `grid show`, `grid jobs` and `grid explain`.
- `obstacles.py` says which machines could run the waiting tasks, and who holds them.
- `one_machine.py` says why a job with `--as-is` has used one machine while others were idle.
- `tracing.py` records in the job's trace when the script ran alone, and which tasks failed.
- `tasks/` tracks each task from its creation to its result.
- `actors/` passes calls to the job's actors, so that each takes effect once.
- `helpers/` gives tasks to other peers and takes in their results.
- `history/` compacts the finished work of a long job, by moving it from memory to disk.
- `output/` records the text and the files that the script produces.
- `replay/` restarts the script after a leader has died, and answers its calls from the log.
- `reuse/` answers calls from an earlier job's results, for jobs with `--reuse`.
- `verify/` checks results for jobs with `--verify`.
"""
