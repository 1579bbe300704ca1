"""List the blobs that a resumable program's record needs. The record comes in hex on stdin."""

import json
import sys

from grid.ipc import progress

if __name__ == "__main__":
    record = progress.decode(bytes.fromhex(sys.stdin.read()))
    print(json.dumps({blob.hex(): size for blob, size in record.blobs().items()}))
