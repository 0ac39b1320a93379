"""Records which functions of an x86-64 executable run, with a breakpoint at each that is removed
when it is hit.
"""

import ctypes
import os
import signal
import struct
import subprocess
import sys

PTRACE_PEEKUSER, PTRACE_POKEUSER, PTRACE_CONT, PTRACE_SEIZE, PTRACE_LISTEN = 3, 6, 7, 0x4206, 0x4208
EVENT_EXEC, EVENT_STOP = 4, 128
# PTRACE_O_TRACEFORK, TRACEVFORK, TRACECLONE, TRACEEXEC and EXITKILL.
OPTIONS = 0x2 | 0x4 | 0x8 | 0x10 | 0x100000
# Offset of the instruction pointer in `struct user`.
RIP = 16 * 8
INT3 = 0xCC
WAIT_ALL = 0x40000000
AT_ENTRY = 9

libc = ctypes.CDLL(None)
libc.ptrace.argtypes = [ctypes.c_long] * 4
libc.ptrace.restype = ctypes.c_long


class Executable:
    """An executable with symbols: its code, and the addresses of its functions."""

    def __init__(self, path):
        self.size = os.path.getsize(path)
        headers = subprocess.check_output(
            ["objdump", "--section-headers", path], text=True
        ).splitlines()
        # Length, address and offset of `.text.used`, if it exists, and of `.text`.
        sections = [
            [int(line.split()[column], 16) for column in (2, 3, 5)]
            for line in headers
            if " .text" in line
        ]
        _, self.start, offset = sections[0]
        end = sections[-1][1] + sections[-1][0]
        with open(path, "rb") as file:
            (self.entry,) = struct.unpack("<24xQ", file.read(32))
            file.seek(offset)
            self.text = file.read(end - self.start)

        # Labels in assembly code have no size.
        symbols = map(
            str.split, subprocess.check_output(["nm", "--print-size", path], text=True).splitlines()
        )
        addresses = (
            int(words[0], 16) for words in symbols if len(words) == 4 and words[2] in "tTW"
        )
        self.functions = {address for address in addresses if self.start <= address < end}


def trace(executable, command, is_traced):
    """Runs `command`, and returns the addresses of the functions that ran.

    A descendant counts if it runs a copy of the executable, and `is_traced` accepts its arguments.
    """
    text = bytearray(executable.text)
    for address in executable.functions:
        text[address - executable.start] = INT3

    child = subprocess.Popen(
        ["sh", "-c", 'read -r _; exec "$@"', "sh", *command], stdin=subprocess.PIPE
    )
    if libc.ptrace(PTRACE_SEIZE, child.pid, 0, OPTIONS):
        sys.exit("cannot trace a process; run this as root")
    child.stdin.close()

    hit = set()
    while True:
        pid, status = os.waitpid(-1, WAIT_ALL)
        if not os.WIFSTOPPED(status):
            if pid != child.pid:
                continue
            return hit if status == 0 else sys.exit(f"{command[0]} has failed")

        event = status >> 16
        number = os.WSTOPSIG(status)
        try:
            if event == EVENT_EXEC and runs(pid, executable, is_traced):
                write(pid, base(pid, executable) + executable.start, text)
            elif not event and number == signal.SIGTRAP:
                position = libc.ptrace(PTRACE_PEEKUSER, pid, RIP, 0) - 1
                address = position - base(pid, executable)
                if address in executable.functions:
                    hit.add(address)
                    offset = address - executable.start
                    text[offset] = executable.text[offset]
                    write(pid, position, text[offset : offset + 1])
                    libc.ptrace(PTRACE_POKEUSER, pid, RIP, position)
                    number = 0
        except (FileNotFoundError, ProcessLookupError, KeyError):
            # The process was killed.
            pass

        is_group_stop = event == EVENT_STOP and number != signal.SIGTRAP
        libc.ptrace(PTRACE_LISTEN if is_group_stop else PTRACE_CONT, pid, 0, 0 if event else number)


def runs(pid, executable, is_traced):
    with open(f"/proc/{pid}/cmdline", errors="replace") as file:
        return os.path.getsize(f"/proc/{pid}/exe") == executable.size and is_traced(
            file.read().split("\0")[1:]
        )


def base(pid, executable):
    """Returns the address at which a process has loaded the executable."""
    with open(f"/proc/{pid}/auxv", "rb") as file:
        return dict(struct.iter_unpack("<QQ", file.read()))[AT_ENTRY] - executable.entry


def write(pid, position, data):
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        os.pwrite(memory.fileno(), data, position)
