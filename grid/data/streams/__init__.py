"""`grid.windows`, which aggregates a stream of events by key and by time window.

- `stream.py` has the public function and its main loop. Read it first.
- `windowing.py` assigns events to windows and decides when a window is complete.
- `files.py`, `kafka.py` and `tcp.py` read the three kinds of source.
- `generations.py` recognises a log's lines after any rotation, in the files that `log_files.py`
  lists and reads.
- `kafka_backlog.py` chooses the messages of a batch, so that partitions are read in time order.
- `batch.py` defines the batch of records that each source returns.
"""

from grid.data.streams.stream import windows
from grid.data.streams.windowing import Window

__all__ = ["Window", "windows"]
