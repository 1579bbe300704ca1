"""Notices what a job makes and removes in its sandbox's /tmp and home, so that scratch files don't come home."""

from __future__ import annotations

import functools
import os
import shutil
from collections.abc import Callable
from typing import Any

from grid.api.folders import outside, watch


def guard(is_worker: bool) -> None:
    """Notice it from now on."""
    for real in (os.remove, os.unlink):
        watch.replace(real, _removing(real))
    vars(shutil)["rmtree"] = functools.wraps(shutil.rmtree)(_removing(shutil.rmtree))
    if is_worker:
        _guard_making()


def _absolute(path: Any, options: dict[str, Any]) -> str:
    """Return "" if it can't be told."""
    try:
        return os.path.abspath(os.fsdecode(path)) if options.get("dir_fd") is None else ""
    except (TypeError, OSError):
        return ""


def _removing(real: Callable[..., None]) -> Callable[..., None]:
    def remove(path: Any, *arguments: Any, **options: Any) -> None:
        where = _absolute(path, options)
        is_here = os.access(where, os.F_OK)
        try:
            real(path, *arguments, **options)
        except FileNotFoundError:
            if not outside.current.elsewhere(where):
                raise
        if is_here or outside.current.elsewhere(where):  # rmtree may ignore errors
            outside.current.removed(where)

    return remove


def _guard_making() -> None:
    real_mkdir, real_open = os.mkdir, os.open

    def mkdir(path: Any, *arguments: Any, **options: Any) -> None:
        outside.current.use_folder(where := _absolute(path, options))
        real_mkdir(path, *arguments, **options)
        outside.current.hold(f"{where}/")

    def opening(path: Any, flags: int, *arguments: Any, **options: Any) -> int:
        fd = real_open(path, flags, *arguments, **options)
        if flags & os.O_EXCL:  # as tempfile does
            outside.current.hold(_absolute(path, options))
        return fd

    watch.replace(real_mkdir, mkdir)
    watch.replace(real_open, opening)
