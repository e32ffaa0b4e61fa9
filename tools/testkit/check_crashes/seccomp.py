"""Interception of a fork's file calls, which the test then answers (`man 2 seccomp_unotify`).

strace can inject errors too, but it counts the calls of each thread separately, cannot select a folder, and cannot cut
a write short. A seccomp filter needs no privileges, and all threads and children inherit it.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import struct
from contextlib import suppress
from typing import NamedTuple

from shardkv.tools.testkit.check_crashes.functions import refusal_error

_COMMON_SYSCALL_NUMBERS = {"openat2": 437}
_X86_64_SYSCALL_NUMBERS = _COMMON_SYSCALL_NUMBERS | {
    "open": 2,
    "creat": 85,
    "openat": 257,
    "close": 3,
    "fsync": 74,
    "fdatasync": 75,
    "fallocate": 285,
    "write": 1,
    "writev": 20,
    "pwrite64": 18,
    "pwritev": 296,
    "pwritev2": 328,
    "truncate": 76,
    "ftruncate": 77,
    "mkdir": 83,
    "mkdirat": 258,
    "rename": 82,
    "renameat": 264,
    "renameat2": 316,
    "rmdir": 84,
    "unlink": 87,
    "unlinkat": 263,
    "link": 86,
    "linkat": 265,
    "symlink": 88,
    "symlinkat": 266,
}
_GENERIC_SYSCALL_NUMBERS = _COMMON_SYSCALL_NUMBERS | {
    "openat": 56,
    "close": 57,
    "fsync": 82,
    "fdatasync": 83,
    "fallocate": 47,
    "write": 64,
    "writev": 66,
    "pwrite64": 68,
    "pwritev": 70,
    "pwritev2": 287,
    "truncate": 45,
    "ftruncate": 46,
    "mkdirat": 34,
    "renameat": 38,
    "renameat2": 276,
    "unlinkat": 35,
    "linkat": 37,
    "symlinkat": 36,
}
_SYSCALLS_BY_ARCHITECTURE = {
    "x86_64": (0xC000003E, 317, _X86_64_SYSCALL_NUMBERS),
    "aarch64": (0xC00000B7, 277, _GENERIC_SYSCALL_NUMBERS),
    "riscv64": (0xC00000F3, 277, _GENERIC_SYSCALL_NUMBERS),
}
"""For each processor: its `AUDIT_ARCH` value, the number of the system call `seccomp`, and those of the file calls."""
_AUDIT_ARCH, _SYS_SECCOMP, _SYSCALL_NUMBERS = _SYSCALLS_BY_ARCHITECTURE.get(os.uname().machine, (0, 0, {}))
_SYSCALL_NAMES = {number: name for name, number in _SYSCALL_NUMBERS.items()}
_PIDFD_OPEN, _PIDFD_GETFD, _PR_SET_NO_NEW_PRIVS, _SET_MODE_FILTER = 434, 438, 38, 1
_FILTER_FLAG_NEW_LISTENER, _WAIT_KILLABLE_RECV = 8, 32
_BPF_LOAD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN, _SECCOMP_RET_ALLOW, _SECCOMP_RET_USER_NOTIF = (
    0x20,
    0x15,
    0x06,
    0x7FFF0000,
    0x7FC00000,
)
_IOCTL_NOTIF_RECV, _IOCTL_NOTIF_SEND, _NOTIF_FLAG_CONTINUE = 0xC0502100, 0xC0182101, 1
_NOTIFICATION_STRUCT, _RESPONSE_STRUCT = struct.Struct("QIIiIQ6Q"), struct.Struct("QqiI")
_libc = ctypes.CDLL(None, use_errno=True)


def _syscall(*numbers: int) -> int:
    if (result := int(_libc.syscall(*map(ctypes.c_long, numbers)))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def install_filter() -> int:
    """Install a seccomp filter that makes each later file call of this process wait for an answer. Return the
    descriptor from which another process takes these calls with `receive_intercepted_call`."""
    needs = 'the kinds "interrupt" and "disk-full" need'
    if not _AUDIT_ARCH or struct.calcsize("P") != 8:
        raise refusal_error(f"{needs} a 64-bit Python on one of {', '.join(_SYSCALLS_BY_ARCHITECTURE)}")
    count = len(_SYSCALL_NAMES)
    code = [(_BPF_LOAD, 0, 0, 4), (_BPF_JUMP_IF_EQUAL, 0, count + 1, _AUDIT_ARCH), (_BPF_LOAD, 0, 0, 0)]
    code += [(_BPF_JUMP_IF_EQUAL, count - at, 0, number) for at, number in enumerate(_SYSCALL_NAMES)]
    code += [(_BPF_RETURN, 0, 0, _SECCOMP_RET_ALLOW), (_BPF_RETURN, 0, 0, _SECCOMP_RET_USER_NOTIF)]
    instructions = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in code))
    program = ctypes.create_string_buffer(struct.pack("HP", len(code), ctypes.addressof(instructions)))
    _libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    try:
        # Without the second flag, SIGINT would make a write to a file fail with EINTR, which never happens for real.
        return _syscall(
            _SYS_SECCOMP, _SET_MODE_FILTER, _FILTER_FLAG_NEW_LISTENER | _WAIT_KILLABLE_RECV, ctypes.addressof(program)
        )
    except OSError as error:
        if error.errno == errno.EBUSY:
            raise refusal_error(
                f"{needs} a seccomp listener, but Linux allows only one, and this process has inherited one (from a "
                'sandbox, a container runtime or WSL2). Run the test elsewhere, or use only "kill" and "crash"'
            ) from None
        raise refusal_error(f"{needs} seccomp's user notification of Linux 5.19 or later: {error.strerror}") from None


class InterceptedCall(NamedTuple):
    """An intercepted system call of another process. The calling thread is blocked until `answer` is called."""

    listener: int
    id: int
    thread: int
    name: str
    arguments: list[int]

    def answer(self, result: int | None = None) -> None:
        """Let the blocked system call continue. Without `result`, the kernel carries it out. Otherwise the call is
        skipped and returns `result`; a negative result is an errno."""
        fields = (0, 0, _NOTIF_FLAG_CONTINUE) if result is None else (max(result, 0), min(result, 0), 0)
        with suppress(FileNotFoundError):  # the thread was killed
            fcntl.ioctl(self.listener, _IOCTL_NOTIF_SEND, _RESPONSE_STRUCT.pack(self.id, *fields))

    def read_memory(self, address: int, size_bytes: int) -> bytes:
        """Read `size_bytes` at `address` from the memory of the calling process. The result is shorter if it reaches a
        page that is not mapped."""
        with open(f"/proc/{self.thread}/mem", "rb", 0) as file:
            return os.pread(file.fileno(), size_bytes, address)

    def status(self, field: str) -> str:
        """Return the first word of a field, such as "State", in the calling thread's /proc/PID/status."""
        with open(f"/proc/{self.thread}/status", "rb", 0) as file:
            return file.read(4096).partition(f"\n{field}:".encode())[2].split()[0].decode()

    def duplicate_fd(self) -> int:
        """Return a copy, in this process, of the file descriptor that is the system call's first argument. The copy
        shares its file position with the original."""
        process = _syscall(_PIDFD_OPEN, int(self.status("Tgid")), 0)  # some builds of Python lack os.pidfd_open
        try:
            return _syscall(_PIDFD_GETFD, process, self.arguments[0], 0)
        finally:
            os.close(process)


def receive_intercepted_call(listener: int) -> InterceptedCall | None:
    """Take the next intercepted system call from the seccomp descriptor `listener`. Return None if a signal has
    withdrawn the call."""
    try:
        fields = _NOTIFICATION_STRUCT.unpack(fcntl.ioctl(listener, _IOCTL_NOTIF_RECV, bytes(_NOTIFICATION_STRUCT.size)))
    except FileNotFoundError, InterruptedError:
        return None
    return InterceptedCall(listener, fields[0], fields[1], _SYSCALL_NAMES[fields[3]], list(fields[6:]))
