"""Resumes a job on a new leader by running its script again on the recorded results.

The problem. A job's script is an ordinary Python process on the leader, which is the peer in charge
of the job. When the leader dies, the script's memory is lost. The job's replicated log survives. It
holds the calls that the script made, their results, and the script's output. We call this the
*record*.

The approach. The new leader starts the script from its first line. Whenever the script makes a call
that is in the record, the call is answered with the recorded result, and its task does not run. A
deterministic script therefore quickly reaches the point at which the old leader died, and then
simply continues. The script needs no code for this.

Counting the calls is not enough to find them in the record, for three reasons:

1. A script may behave differently the second time, and a result must never go to a call with other
   arguments. Calls are therefore matched by their function and their arguments.
2. The arguments of consecutive tasks are pickled together in a *segment*. Calls of `grid.submit`
   may be grouped into different segments in each run, so they are matched one by one.
3. A script may take results as they finish. Its next call may then depend on which result came
   first. Such results are therefore delivered in their recorded order.

The invariant. A recorded result is used at most once, and only for a call with the same function
and equal arguments. Every other call runs as usual. A script that diverges from its record thus
loses time, but never gets the result of a different call.

An example. A script maps `f` over 1,000 items and prints each result. Its leader dies when 600
results are in the log and 550 lines have been shown. On the new leader, the script calls `map`
again with the same arguments, and gets the 600 results at once. Its first 550 lines are suppressed.
Other peers keep running the tasks that they already hold, and the remaining tasks are queued.

- `replayer.py` connects a replay to the scheduler, and fetches recorded results from other peers.
- `matching.py` decides which recorded results belong to the script's calls. Read it first.
- `reading.py` prepares the record, and `record.py` finds a stage in it. The record of a long job
  lies mostly on disk (`grid.scheduler.history`). `compacted_record.py` indexes that part, and
  `restorer.py` puts tasks from it back into the log.
- `changed_files.py` keeps the results that don't depend on a file which differs in this run.
- `causes.py` tells the user why other results could not be used.
- `entries.py` reads what the record says about a range of tasks.
- `items.py` computes a key for each submitted call in a segment, and cuts calls out of one.
- `calls.py` finds a recorded call by its key.
- `order.py` delivers results in their recorded order.
- `output.py` suppresses the output that was already shown.
- `shown_lines.py` decides whether a line repeats one that was shown, once the two runs differ.
- `draws.py` keeps the times and random values that the script's modules drew at import.
- `files.py` records and replays the script's requests to the grid's shared file system.
"""
