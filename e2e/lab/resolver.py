"""A DNS server that is set up like systemd-resolved, and answers that no name exists."""

import socket
import struct
import threading
from pathlib import Path

from lab.commands import run

STUB = "127.0.0.53"
UPSTREAM = "192.0.2.53"

# RFC 1035, section 4.1.
HEADER_SIZE = 12
NAME_ERROR_FLAGS = 0x8183


def start() -> None:
    """Starts the server, and covers /etc/resolv.conf. Call it only in a sandbox."""
    run("ip", "address", "add", f"{UPSTREAM}/32", "dev", "lo")
    for address in (STUB, UPSTREAM):
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        server.bind((address, 53))
        threading.Thread(target=_serve, args=(server,), daemon=True).start()

    folder = Path("/run/systemd/resolve")
    folder.mkdir(parents=True)
    (folder / "resolv.conf").write_text(f"nameserver {UPSTREAM}\nsearch corp.example\n")
    stub = folder / "stub-resolv.conf"
    stub.write_text(f"nameserver {STUB}\noptions edns0 trust-ad\nsearch corp.example\n")
    run("mount", "--bind", stub, "/etc/resolv.conf")


def _serve(server: socket.socket) -> None:
    while True:
        query, sender = server.recvfrom(2000)
        server.sendto(_response(query), sender)


def _response(query: bytes) -> bytes:
    name_end = query.index(0, HEADER_SIZE) + 1
    question = query[HEADER_SIZE : name_end + 4]

    header = query[:2] + struct.pack("!5H", NAME_ERROR_FLAGS, 1, 0, 0, 0)
    return header + question
