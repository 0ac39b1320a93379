"""A DNS server that is set up like systemd-resolved, and gives every name the address `ANSWER`."""

import socket
import struct
import threading
from pathlib import Path

from lab.commands import run

ANSWER = "192.0.2.7"
STUB = "127.0.0.53"
UPSTREAM = "192.0.2.53"

# RFC 1035, section 4.1.
HEADER_SIZE = 12
TYPE_A = 1
CLASS_IN = 1
RECURSIVE_RESPONSE = 0x8180
POINTER_TO_QUESTION = 0xC000 | HEADER_SIZE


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
    (record_type,) = struct.unpack_from("!H", query, name_end)

    answers = []
    if record_type == TYPE_A:
        fields = struct.pack("!HHHIH", POINTER_TO_QUESTION, TYPE_A, CLASS_IN, 60, 4)
        answers.append(fields + socket.inet_aton(ANSWER))

    header = query[:2] + struct.pack("!5H", RECURSIVE_RESPONSE, 1, len(answers), 0, 0)
    return header + question + b"".join(answers)
