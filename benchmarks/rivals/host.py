"""The process that hosts an engine, which is one of the systems that the benchmarks compare.

    python -m benchmarks.rivals.host ENGINE WORKERS
    # Prints "first" after its first result, and ends:
    python -m benchmarks.rivals.host --cold ENGINE WORKERS

The process reads one JSON request per line from stdin, and writes one JSON reply per line to
stdout. A request has the keys "row", "measure" and "params". A reply has the key "values",
"unsupported" or "error". The engine's own output is redirected to stderr. When stdin is closed, the
engine stops and the process exits.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from typing import Any

from benchmarks.rivals import work
from benchmarks.rivals.engines import engine_class
from benchmarks.rivals.engines.base import Unsupported


def serve(name: str, workers: int) -> None:
    """Answer requests until stdin is closed."""
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    engine = engine_class(name)(workers)

    def reply(**fields: Any) -> None:
        print(json.dumps(fields), file=replies, flush=True)

    try:
        for line in sys.stdin:
            request = json.loads(line)
            try:
                reply(values=engine.values(request["row"], request["measure"], request["params"]))
            except (Unsupported, NotImplementedError) as error:
                reply(unsupported=str(error))
            except Exception as error:
                traceback.print_exc()
                reply(error=f"{type(error).__name__}: {error}")
    finally:
        engine.close()


def cold(name: str, workers: int) -> None:
    """Start the engine, make one call, and print "first" when its result has arrived."""
    engine = engine_class(name)(workers)
    engine.ensure()
    work.first(engine)
    print("first", flush=True)
    engine.close()


if __name__ == "__main__":
    if sys.argv[1] == "--cold":
        cold(sys.argv[2], int(sys.argv[3]))
    else:
        serve(sys.argv[1], int(sys.argv[2]))
