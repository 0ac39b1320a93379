"""Runs a command for which fsopen(2) fails as if the kernel lacked the file system.

Usage: without_fsopen.py PROGRAM [ARGUMENT]...
"""

import ctypes
import errno
import os
import struct
import sys

# The number of the system call, on all supported architectures.
FSOPEN = 430
PR_SET_SECCOMP = 22
SECCOMP_MODE_FILTER = 2
SECCOMP_RET_ERRNO = 0x00050000
SECCOMP_RET_ALLOW = 0x7FFF0000


def install_filter() -> None:
    # An instruction of classic BPF: opcode, jump if true, jump if false, operand.
    instruction = struct.Struct("HBBI")
    load_number = instruction.pack(0x20, 0, 0, 0)
    skip_unless_fsopen = instruction.pack(0x15, 0, 1, FSOPEN)
    fail = instruction.pack(0x06, 0, 0, SECCOMP_RET_ERRNO | errno.ENODEV)
    allow = instruction.pack(0x06, 0, 0, SECCOMP_RET_ALLOW)
    instructions = [load_number, skip_unless_fsopen, fail, allow]

    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_SECCOMP, ctypes.c_ulong(SECCOMP_MODE_FILTER), program):
        raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")


if __name__ == "__main__":
    install_filter()
    os.execvp(sys.argv[1], sys.argv[1:])
