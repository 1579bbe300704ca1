"""Takes from a Python process what macOS lacks, and does the same in the job processes that it
starts.

Put this folder on PYTHONPATH. The names are really deleted, so a call that bypasses `grid.platform`
fails as it would on a Mac. A fork server ignores PYTHONPATH, so its command line is changed to run
this file first. psutil may still read /proc, because on a Mac it has other sources.
"""

import errno
import importlib
import os
import re
import subprocess
import sys

LINUX_ONLY = {
    "os": r"memfd_create|MFD_\w+|copy_file_range|splice|SPLICE_\w+|pidfd_open|P_PIDFD|pipe2|eventfd\w*|EFD_\w+|timerfd_\w+"
    r"|O_(PATH|TMPFILE|NOATIME|DIRECT|LARGEFILE|RSYNC)|fdatasync|posix_fadvise|POSIX_FADV_\w+|posix_fallocate|RWF_\w+"
    r"|sched_[gs]et(affinity|scheduler|param)|SCHED_(BATCH|IDLE)|(get|set|list|remove)xattr|[gs]etres[ug]id|getrandom|unshare|setns",
    "socket": r"SOCK_(SEQPACKET|CLOEXEC|NONBLOCK)|SO_(PEERCRED|PASSCRED|DOMAIN|PROTOCOL|BINDTODEVICE|MARK|PRIORITY)"
    r"|SCM_CREDENTIALS|MSG_(CMSG_CLOEXEC|MORE|ERRQUEUE|FASTOPEN)|AF_NETLINK"
    r"|TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK|INFO|CONGESTION|DEFER_ACCEPT)",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
    "resource": r"prlimit|RLIMIT_(MSGQUEUE|NICE|RTPRIO|RTTIME|SIGPENDING)|RUSAGE_THREAD",
    "fcntl": r"F_OFD_\w+|F_(ADD|GET)_SEALS|F_SEAL_\w+|F_[GS]ETPIPE_SZ|F_[GS]ETLEASE|F_NOTIFY|FICLONE\w*",
    "signal": r"pidfd_send_signal|sigtimedwait|sigwaitinfo|SIGRTM(IN|AX)|SIGPWR|SIGPOLL",
    "mmap": r"MAP_(POPULATE|STACK)|MADV_(HUGEPAGE|NOHUGEPAGE|DONTFORK|DONTDUMP|REMOVE)",
}
"""For each standard module, a pattern of the names that it lacks on macOS."""
LINUX_ONLY_IN_C = r"prctl|inotify_\w+|memfd_create|malloc_trim|unshare|setns"


def is_hidden(path):
    if not isinstance(path, str | bytes | os.PathLike) or not re.match(
        r"/(proc|sys)(/|$)", os.fsdecode(path)
    ):
        return False
    frame = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith("psutil"):
        frame = frame.f_back
    return frame is None


def refuse(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.chmod", "socket.bind", "socket.connect"):
        path = arguments[event.startswith("socket")]
        if is_hidden(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if event.startswith("socket") and isinstance(path, str) and len(os.fsencode(path)) >= 104:
            raise OSError("AF_UNIX path too long")
    elif event == "ctypes.dlsym" and re.fullmatch(LINUX_ONLY_IN_C, arguments[1]):
        raise AttributeError(arguments[1])


def strip():
    for name, pattern in LINUX_ONLY.items():
        module = importlib.import_module(name)
        for attribute in [
            attribute for attribute in vars(module) if re.fullmatch(pattern, attribute)
        ]:
            delattr(module, attribute)
            if attribute in getattr(module, "__all__", ()):
                module.__all__.remove(attribute)
    # On macOS, Python has `waitid` from 3.13 on, and that also reports stopped children.
    if waitid := vars(os).pop("waitid", None):
        if sys.version_info >= (3, 13):
            os.waitid = lambda kind, id_, options: waitid(kind, id_, options | os.WSTOPPED)
        elif "waitid" in os.__all__:
            os.__all__.remove("waitid")
    sys.addaudithook(refuse)
    access, start = os.access, subprocess.Popen.__init__
    os.access = lambda path, *more, **options: (
        not is_hidden(path) and access(path, *more, **options)
    )

    def start_stripped(self, args, *more, **options):
        if isinstance(args, list):
            args = [
                word
                for arg in args
                for word in ([__file__, arg] if str(arg).endswith("/bootstrap.py") else [arg])
            ]
        start(self, args, *more, **options)

    subprocess.Popen.__init__ = start_stripped


if __name__ in ("sitecustomize", "__main__"):
    strip()
if __name__ == "__main__":
    del sys.argv[0]
    with open(sys.argv[0]) as file:
        code = compile(file.read(), sys.argv[0], "exec")
    exec(code, {"__name__": "__main__", "__file__": sys.argv[0]})
