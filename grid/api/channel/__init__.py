"""The script's or worker's end of the channel to its peer.

The channel is the socket between the two processes. A `Session` (`grid.api.session.session`) is put
together from the parts in this package. Start with `reading.py`, which explains which thread does
what.

- `reading.py` reads the channel, and lets other threads wait for messages.
- `callbacks.py` runs the callbacks of futures in a thread of their own.
- `condition.py` is the condition variable on which threads wait for messages.
- `flusher.py` sends calls that were buffered so that they could share a message.
- `open_stages.py` tracks the unfinished stages. A stage holds the calls of one `map`, or the
  submitted calls of one function.
- `requests.py` sends requests to the peer, such as "store this data", and waits for the replies.
- `task_slot.py` frees a task's core while the task waits for its own grid calls. The peer can then
  run other tasks on that core.
"""
