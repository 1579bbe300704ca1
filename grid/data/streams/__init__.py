"""Event-time windows over a file that grows, a folder, a socket or a Kafka topic: `grid.windows`.

`stream.py` is the loop, `windowing.py` its arithmetic; the other files are the sources.
"""

from grid.data.streams.stream import windows
from grid.data.streams.windowing import Window

__all__ = ["Window", "windows"]
