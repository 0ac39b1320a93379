"""Both ends of a test of the pod network.

    probe.py echo                        returns what it receives by TCP and UDP
    probe.py send TIMEOUT OWN TARGET...  prints a result for each target

OWN and each TARGET are the addresses of a pod, with commas. The results are `ok`; `no-udp` if a
fragmented datagram is lost; `small` if large TCP segments are lost; and `FAIL` if nothing arrives.
"""

import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

PORT = 8081
BULK_BYTES = 256 * 1024
DATAGRAM_BYTES = 4000


class StreamEcho(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.read())


class DatagramEcho(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.read())


def echo() -> None:
    # These sockets also accept IPv4.
    socketserver.TCPServer.address_family = socket.AF_INET6
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer.daemon_threads = True

    datagrams = socketserver.UDPServer(("", PORT), DatagramEcho)
    threading.Thread(target=datagrams.serve_forever, daemon=True).start()
    socketserver.ThreadingTCPServer(("", PORT), StreamEcho).serve_forever()


def tcp(address: str, size: int) -> bool:
    with socket.create_connection((address, PORT)) as stream:
        stream.sendall(bytes(size))
        stream.shutdown(socket.SHUT_WR)
        return len(stream.makefile("rb").read()) == size


def udp(address: str, size: int) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as datagrams:
        datagrams.sendto(bytes(size), (address, PORT))
        return len(datagrams.recv(size)) == size


def passes(test: Callable[[str, int], bool], address: str, size: int, attempts: int) -> bool:
    for _ in range(attempts):
        try:
            if test(address, size):
                return True
        except ConnectionRefusedError:
            # The echo server is still starting.
            time.sleep(1)
        except OSError:
            continue
    return False


def result(target: str) -> str:
    addresses = target.split(",")
    if not all(passes(tcp, address, 1, attempts=2) for address in addresses):
        return "FAIL"
    if not all(passes(tcp, address, BULK_BYTES, attempts=2) for address in addresses):
        return "small"
    if not all(passes(udp, address, DATAGRAM_BYTES, attempts=3) for address in addresses):
        return "no-udp"
    return "ok"


def send(timeout: str, own: str, *targets: str) -> None:
    socket.setdefaulttimeout(float(timeout))
    # All echo servers start at about the same time.
    passes(tcp, own.split(",")[0], 1, attempts=30)
    with ThreadPoolExecutor(32) as pool:
        print(*pool.map(result, targets))


if __name__ == "__main__":
    if sys.argv[1] == "echo":
        echo()
    else:
        send(*sys.argv[2:])
