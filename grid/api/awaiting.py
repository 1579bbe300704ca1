"""Lets a coroutine of asyncio or trio wait for a future of the grid."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Generator
from concurrent.futures import Future
from typing import Any


class AwaitableFuture(Future[Any]):
    """A future that also works with `await` and `asyncio.wait`."""

    def __await__(self) -> Generator[Any, None, Any]:
        """Wait for the result. Cancelling the coroutine cancels the call, as in asyncio."""
        trio = sys.modules.get("trio")
        try:
            token = trio and trio.lowlevel.current_trio_token()
        except RuntimeError:
            token = None
        return (_in_trio(trio, token, self) if token else _in_asyncio(self)).__await__()

    def remove_done_callback(self, fn: Callable[..., object]) -> int:
        """Do nothing, and return 0 as the number of callbacks removed.

        `asyncio.wait` calls this method when it stops waiting, but the base class lacks it. The
        callback can stay, because running it after the wait has no effect.
        """
        return 0

    def _get_snapshot(self) -> tuple[bool, bool, Any, BaseException | None]:
        """Return (done, cancelled, result, exception) to Python 3.15's `asyncio.wrap_future`.

        The inherited method reads private attributes, in which our futures keep no outcome.
        """
        if self.cancelled():
            return True, True, None, None
        error = self.exception()
        return True, False, self.result() if error is None else None, error


def in_own_thread(callback: Callable[[Any], object]) -> Callable[[Any], object]:
    """Wrap a done callback of asyncio so that it runs in the thread of the current event loop.

    `asyncio.wait` treats our futures like asyncio's, and adds a callback that isn't thread-safe.
    But our futures may run their callbacks in another thread. The callback is recognized by its
    module, and all other callbacks are returned unchanged.
    """
    if getattr(callback, "__module__", "") != "asyncio.tasks":
        return callback
    loop = sys.modules["asyncio"].get_running_loop()
    return lambda future: loop.is_closed() or loop.call_soon_threadsafe(callback, future)


async def _in_asyncio(future: Future[Any]) -> Any:
    if (asyncio := sys.modules.get("asyncio")) is None:
        raise RuntimeError(
            "a future of the grid can be awaited only in asyncio or trio: "
            "elsewhere, call its result()"
        )
    # Wait for an event, and then read the result in this coroutine. `asyncio.wrap_future` would
    # read it in a callback of the loop instead, and copy it to an asyncio future, which can't hold
    # every exception (StopIteration, for example).
    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    result = await _until_done(future, done, lambda: loop.call_soon_threadsafe(done.set))
    if result.cancelled():
        raise asyncio.CancelledError
    return result.result()


async def _in_trio(trio: Any, token: Any, future: Future[Any]) -> Any:
    done = trio.Event()
    return (await _until_done(future, done, lambda: token.run_sync_soon(done.set))).result()


async def _until_done(future: Future[Any], done: Any, set_soon: Any) -> Future[Any]:
    """Wait for the event `done`, which `set_soon` sets from any thread, and return `future`."""

    def notify(_: object) -> None:
        # The event loop may have ended meanwhile.
        with contextlib.suppress(RuntimeError):
            set_soon()

    future.add_done_callback(notify)
    try:
        await done.wait()
    except BaseException:
        future.cancel()
        raise
    return future
