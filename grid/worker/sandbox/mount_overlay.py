"""A script that mounts an overlay on one worker's folder, inside a running sandbox.

    python -I -S mount_overlay.py INIT ROOT STAGING LOWER...

INIT is the sandbox's first process. The folder ROOT is both the upper layer and the mount point, so
the peer finds the worker's own files there. Removing it outside the sandbox ends the mount. STAGING
is the kernel's work folder. A job can't mount anything itself, but the user who has created its
sandbox can, from Linux 5.11 on. The script fails if the kernel or the file system lacks the means.
"""

import os
import sys

# Importing `grid` or `typing` would take longer than the rest of a worker's start.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from grid.worker.sandbox import mount_guard as guard
else:
    sys.path.append(os.path.dirname(__file__))
    import mount_guard as guard


def mount(init: str, root: str, staging: str, *layers: str) -> None:
    """Create the two folders and mount the overlay, unless the job needs copies. Raises OSError."""
    # This is `overlays.refused_path`.
    if os.path.exists(f"{os.path.dirname(root)}/.overlay-refused"):
        return
    # The peer may have put placeholders into the folder.
    if not os.path.lexists(root):
        os.mkdir(root)
    os.mkdir(staging)
    descriptors = os.open("/proc/self/fd", os.O_PATH)  # type: ignore[attr-defined, unused-ignore]
    inside = os.open(f"/proc/{init}/ns/mnt", os.O_RDONLY)
    guard.checked(guard.libc.setns(guard.libc.ioctl(inside, guard.NS_GET_USERNS), 0))
    guard.checked(guard.libc.setns(inside, 0))
    # The job could put links in the folders' places, so the kernel is given their descriptors.
    upper, work, *lowers = (
        os.open(path, os.O_DIRECTORY | os.O_NOFOLLOW) for path in (root, staging, *layers)
    )
    lower = ":".join(map(str, lowers))
    os.chdir(descriptors)
    # Without extended attributes, the kernel would mount an overlay that works only in part.
    os.setxattr(work, "user.probe", b"")  # type: ignore[attr-defined, unused-ignore]
    # Without `volatile`, the end of each worker would flush the whole disk.
    options = f"lowerdir={lower},upperdir={upper},workdir={work},userxattr,volatile"
    guard.checked(guard.mount(str(upper), guard.MS_NOSUID | guard.MS_NODEV, "overlay", options))


if __name__ == "__main__":
    sys.meta_path.clear()  # See `launcher.forbid_imports`.
    mount(*sys.argv[1:])
