"""Not a case: connects pairs of TAP devices with a delay, because not every kernel has netem.

    relay.py SECONDS NAME NAME [NAME NAME]...
"""
import collections
import contextlib
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
TAP_WITHOUT_HEADER = 0x1002
# Address of the bridge in operations/hosts.py. Its frames are those of the case, and are not delayed.
CASE_MAC = bytes.fromhex('0200000000fe')


def trials():
    return ()


def send(end, frame):
    # The device is down until the case has configured it.
    with contextlib.suppress(OSError):
        os.write(end, frame)


def main(seconds, *names):
    ends = [os.open('/dev/net/tun', os.O_RDWR) for _ in names]
    for end, name in zip(ends, names):
        fcntl.ioctl(end, TUNSETIFF, struct.pack('16sH22x', name.encode(), TAP_WITHOUT_HEADER))
    peers = {end: ends[index ^ 1] for index, end in enumerate(ends)}
    print('ready', flush=True)

    queue = collections.deque()
    while True:
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        for end in select.select(ends, [], [], timeout)[0]:
            frame = os.read(end, 65536)
            if CASE_MAC in (frame[:6], frame[6:12]):
                send(peers[end], frame)
            else:
                queue.append((time.monotonic() + float(seconds), peers[end], frame))
        while queue and queue[0][0] <= time.monotonic():
            send(*queue.popleft()[1:])


if __name__ == '__main__':
    main(*sys.argv[1:])
