"""Makes this Python behave like that of macOS in the ways listed here. Each Python under `imitate` loads it at its
start.

* The names that only Linux has are gone, also from the C library.
* A Unix socket refuses SOCK_SEQPACKET, holds 8 KiB, and cannot be shut down once its other end is closed.
* `fcntl` knows F_GETPATH and F_FULLFSYNC, and `confstr` the user's temporary folder.

The kernel stays Linux. So Trio still waits with epoll, and psutil still reads Linux's table of processes.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import select
import selectors
import signal
import socket
import sys
import sysconfig
import time
from importlib.machinery import PathFinder
from types import SimpleNamespace

PROC = "/dev/.proc"
MISSING = {
    os: "O_PATH O_DIRECT O_TMPFILE O_NOATIME O_LARGEFILE O_RSYNC fdatasync posix_fallocate posix_fadvise POSIX_FADV_* pipe2 "
    "sched_getaffinity sched_setaffinity pidfd_open P_PIDFD eventfd* EFD_* memfd_create MFD_* getrandom copy_file_range "
    "splice getxattr setxattr listxattr removexattr waitid RWF_* getresuid setresuid timerfd_* unshare setns",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK TCP_INFO TCP_DEFER_ACCEPT TCP_CONGESTION AF_NETLINK "
    "SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE MSG_CMSG_CLOEXEC MSG_CONFIRM MSG_ERRQUEUE MSG_FASTOPEN SO_PEERCRED "
    "SO_PASSCRED SO_DOMAIN SO_PROTOCOL SO_BINDTODEVICE",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_OFD_* F_ADD_SEALS F_NOTIFY F_SETLEASE FICLONE*",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN SIGRTMAX SIGPWR SIGSTKFLT SIGPOLL SIGCLD",
    select: "epoll EPOLL* POLLRDHUP POLLMSG",
    resource: "prlimit RUSAGE_THREAD",
    mmap: "MAP_POPULATE MAP_DENYWRITE MADV_HUGEPAGE MADV_DONTFORK",
}
MISSING_IN_C = (
    "prctl",
    "mallopt",
    "malloc_trim",
    "fallocate",
    "fallocate64",
    "syscall",
    "sem_timedwait",
    "sem_getvalue",
)
F_GETPATH, F_FULLFSYNC = 50, 51
CS_DARWIN_USER_TEMP_DIR = 65537
LINUX_SELECT, WAITID = SimpleNamespace(**vars(select)), os.waitid


class LoadedForLinux:
    """An import hook for the libraries that choose their system calls while they are loaded."""

    def find_spec(self, name, path=None, target=None):
        if name not in ("trio", "psutil", "ctypes.util", "urllib.request") or not (
            spec := PathFinder.find_spec(name, path)
        ):
            return None
        load = spec.loader.exec_module

        def exec_module(module):
            before, sys.platform, os.waitid = sys.platform, "linux", WAITID
            try:
                load(module)
            finally:
                sys.platform = before
                if before != "linux":  # else one of them is importing this one
                    del os.waitid
            if name == "trio":
                module._core._io_epoll.select = LINUX_SELECT
            elif name == "psutil":
                module.PROCFS_PATH = PROC

        spec.loader.exec_module = exec_module
        return spec


def remove_names():
    os.process_cpu_count = os.cpu_count  # as `os` defines it where there is no `sched_getaffinity`
    for module, text in MISSING.items():
        names = text.split()
        prefixes = tuple(name[:-1] for name in names if name.endswith("*"))
        for name in [name for name in vars(module) if name in names or name.startswith(prefixes)]:
            delattr(module, name)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    find = ctypes.CDLL.__getitem__

    def symbol(library, name):
        if name in MISSING_IN_C and sys.platform != "linux":  # see `LoadedForLinux`
            raise AttributeError(f"symbol not found: {name}")
        return find(library, name)

    ctypes.CDLL.__getitem__ = symbol


def change_sockets():
    real_pair, real_shutdown, new_poll = socket.socketpair, socket.socket.shutdown, select.poll

    def socketpair(family=None, type=socket.SOCK_STREAM, proto=0):
        if type == socket.SOCK_SEQPACKET:
            raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
        ends = real_pair(family, type, proto)
        for end in ends:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 10)  # Linux doubles it
        return ends

    def shutdown(self, how):
        if self.family == socket.AF_UNIX and self.fileno() >= 0:
            hung_up = new_poll()
            hung_up.register(self, select.POLLHUP)
            if hung_up.poll(0):
                raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
        real_shutdown(self, how)

    socket.socketpair, socket.socket.shutdown = socketpair, shutdown
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE


def change_fcntl():
    real, library = fcntl.fcntl, ctypes.CDLL(None, use_errno=True)  # a simulated world would notice calls of `os`

    def control(fd, command, *argument):
        if command == F_GETPATH:
            path = ctypes.create_string_buffer(1024)
            if library.readlink(f"{PROC}/self/fd/{fd}".encode(), path, 1023) < 0 or path.value[:1] != b"/":
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            return path.value.removesuffix(b" (deleted)").ljust(1024, b"\0")
        if command == F_FULLFSYNC:
            if library.fsync(fd if isinstance(fd, int) else fd.fileno()):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            return 0
        return real(fd, command, *argument)

    control.__name__ = control.__qualname__ = control.__module__ = "fcntl"
    fcntl.fcntl, fcntl.F_GETPATH, fcntl.F_FULLFSYNC = control, F_GETPATH, F_FULLFSYNC


def change_confstr():
    real = os.confstr

    def confstr(name):
        return "/dev/.tmp/" if name == CS_DARWIN_USER_TEMP_DIR else real(name)

    os.confstr = confstr


if __name__ == "macos_imitation":  # the name that `imitate` gives it
    sysconfig.get_config_vars()  # the name of their file has the platform in it
    selectors.select = LINUX_SELECT
    sys.meta_path.insert(0, LoadedForLinux())
    change_sockets()
    change_fcntl()
    change_confstr()
    remove_names()
    sys.platform = "darwin"
