"""Connects two new TAP devices like a long, narrow link. Not every kernel has netem."""

import argparse
import collections
import contextlib
import fcntl
import math
import os
import select
import socket
import struct
import time

# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002

# Where an Ethernet frame has the addresses of its IPv4 packet.
SOURCE = slice(26, 30)
DESTINATION = slice(30, 34)
# A frame that would wait longer for a narrow link is dropped.
QUEUE_SECONDS = 0.05
# What an idle link takes at once, in addition to its queue.
BURST_BYTES = 16384


class Direction:
    """The frames on their way to one device."""

    def __init__(self, device: int, milliseconds: float, megabits: float) -> None:
        self.device = device
        self.delay = milliseconds / 1000
        self.seconds_per_byte = 8 / (megabits * 1e6)
        self.busy_until = 0.0
        # Each frame with the time of its arrival.
        self.frames: collections.deque[tuple[float, bytes]] = collections.deque()

    def enqueue(self, frame: bytes) -> None:
        now = time.monotonic()
        start = max(self.busy_until, now - BURST_BYTES * self.seconds_per_byte)
        if start - now <= QUEUE_SECONDS:
            self.busy_until = start + len(frame) * self.seconds_per_byte
            self.frames.append((max(now, self.busy_until) + self.delay, frame))

    def deliver_due(self) -> None:
        while self.frames and self.frames[0][0] <= time.monotonic():
            self.deliver(self.frames.popleft()[1])

    def deliver(self, frame: bytes) -> None:
        # The device is down until the lab has configured it.
        with contextlib.suppress(OSError):
            os.write(self.device, frame)


def create_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return device


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("near", type=create_device)
    parser.add_argument("far", type=create_device)
    parser.add_argument("--delay", type=float, default=0, help="milliseconds in each direction")
    parser.add_argument("--megabits", type=float, default=math.inf, help="rate from near to far")
    parser.add_argument("--exempt", type=socket.inet_aton, help="address that is not slowed down")
    flags = parser.parse_args()
    print("ready", flush=True)

    by_source = {
        flags.near: Direction(flags.far, flags.delay, flags.megabits),
        flags.far: Direction(flags.near, flags.delay, math.inf),
    }
    while True:
        arrivals = [direction.frames[0][0] for direction in by_source.values() if direction.frames]
        timeout = max(0, min(arrivals) - time.monotonic()) if arrivals else None

        for source in select.select(by_source, [], [], timeout)[0]:
            frame = os.read(source, 65536)
            if flags.exempt in (frame[SOURCE], frame[DESTINATION]):
                by_source[source].deliver(frame)
            else:
                by_source[source].enqueue(frame)

        for direction in by_source.values():
            direction.deliver_due()


if __name__ == "__main__":
    main()
