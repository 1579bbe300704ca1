"""A file for pickling a value only if it is small, without first copying a large one."""

import io


class BoundedBuffer(io.BytesIO):
    """An in-memory file that raises OverflowError when more than `size` bytes are written to it."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self._bytes_left = size

    def write(self, data: bytes) -> int:  # type: ignore[override]
        self.count(len(data))
        return super().write(data)

    def count(self, size: int) -> None:
        """Charge `size` bytes against the limit. Raise OverflowError if the limit is exceeded."""
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise OverflowError("it is too large to be sent automatically")
