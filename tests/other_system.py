"""Makes this Python look like that of another system, as far as names go. The kernel stays Linux, and so does Trio,
which must be loaded before."""

import ctypes  # noqa: F401
import fcntl
import os
import select
import signal
import socket
import subprocess  # noqa: F401
import sys
import sysconfig
import time

import trio  # noqa: F401

NOT_ON_EACH_UNIX = {
    os: "O_PATH O_DIRECT O_TMPFILE O_NOATIME fdatasync posix_fallocate posix_fadvise pipe2 sched_getaffinity pidfd_open "
    "eventfd memfd_create getrandom copy_file_range splice getxattr setxattr waitid",
    time: "CLOCK_BOOTTIME CLOCK_TAI",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK AF_NETLINK SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE SO_PEERCRED",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_OFD_SETLK",
    signal: "pidfd_send_signal sigtimedwait SIGRTMIN",
    select: "EPOLLRDHUP",
}
NOT_ON_WINDOWS = {
    os: "register_at_fork fork O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOFOLLOW pread pwrite getuid geteuid fchmod killpg",
    time: "clock_gettime CLOCK_MONOTONIC",
    socket: "MSG_DONTWAIT MSG_NOSIGNAL",
    signal: "SIGKILL SIGHUP SIGSTOP SIGCONT SIGPIPE SIGQUIT SIGUSR1 SIGUSR2 pthread_sigmask",
}


def become(system):
    """`system` is "freebsd14" or "win32". macOS has a closer imitation, in `tests.macos`."""
    import asyncio  # noqa: F401  # these choose by `sys.platform` when they are loaded
    import ssl  # noqa: F401
    import uuid  # noqa: F401

    import click  # noqa: F401

    sysconfig.get_config_vars()  # the name of their module has the platform in it
    for missing in (NOT_ON_EACH_UNIX, *([NOT_ON_WINDOWS] if system == "win32" else [])):
        for module, names in missing.items():
            for name in names.split():
                vars(module).pop(name, None)
    if system == "win32":
        sys.modules.update(dict.fromkeys(("fcntl", "resource", "pwd", "grp", "termios")))
    sys.platform = system
