"""A device plugin that answers like NVIDIA's plugin with its default strategy, `envvar`.

It has just enough of HTTP/2 (RFC 9113), gRPC and protobuf for the agent.
"""

import contextlib
import os
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

from lab.waiting import scaled

RESOURCE = "nvidia.com/gpu"
VARIABLE = "NVIDIA_VISIBLE_DEVICES"
SOCKET_NAME = "nvidia-gpu.sock"

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# The length in three bytes, the type, the flags and the stream of an HTTP/2 frame.
FRAME_HEADER = struct.Struct(">3sBBI")
# Whether a gRPC message is compressed, and its length.
MESSAGE_HEADER = struct.Struct(">?I")

# Types of frames.
DATA = 0
HEADERS = 1
SETTINGS = 4
PING = 6

# Flags of frames.
END_STREAM = 1
ACK = 1
END_HEADERS = 4


@contextlib.contextmanager
def device_plugin(folder: Path, device_ids: list[str]) -> Iterator[None]:
    """Offers the devices to the agent whose kubelet.sock is in `folder`."""
    with contextlib.ExitStack() as cleanup:
        # The real path can be too long for the address of a socket.
        descriptor = os.open(folder, os.O_RDONLY)
        cleanup.callback(os.close, descriptor)
        short_path = f"/proc/self/fd/{descriptor}"

        server = cleanup.enter_context(_Server(f"{short_path}/{SOCKET_NAME}", device_ids))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cleanup.callback(server.shutdown)

        _register(f"{short_path}/kubelet.sock")
        yield


def _register(agent_socket: str) -> None:
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/v1beta1.Registration/Register",
        ":authority": "localhost",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    request = _field(1, "v1beta1") + _field(2, SOCKET_NAME) + _field(3, RESOURCE)

    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(scaled(10))
        connection.connect(agent_socket)
        connection.sendall(PREFACE + _frame(SETTINGS))
        connection.sendall(_headers(1, headers) + _message(1, request, END_STREAM))
        next(_read_messages(connection))


class _Server(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True

    def __init__(self, path: str, device_ids: list[str]) -> None:
        super().__init__(path, _Connection)
        self._device_ids = device_ids
        self._has_sent_options = False

    def respond(self, stream: int, request: bytes) -> bytes:
        """Returns the frames of the response.

        The name of the method is compressed, so calls are told apart by their order and their body.
        """
        headers = _headers(stream, {":status": "200", "content-type": "application/grpc"})
        trailers = _headers(stream, {"grpc-status": "0"}, END_STREAM)

        # Only Allocate has arguments.
        if request:
            allocated = [device for device in self._device_ids if device.encode() in request]
            variable = _field(1, VARIABLE) + _field(2, ",".join(allocated))
            container = _field(1, variable)
            return headers + _message(stream, _field(1, container)) + trailers

        # The first call is GetDevicePluginOptions.
        if not self._has_sent_options:
            self._has_sent_options = True
            return headers + _message(stream, b"") + trailers

        # ListAndWatch stays open.
        devices = [_field(1, device) + _field(2, "Healthy") for device in self._device_ids]
        return headers + _message(stream, b"".join(_field(1, device) for device in devices))


class _Connection(socketserver.BaseRequestHandler):
    server: _Server

    def handle(self) -> None:
        connection: socket.socket = self.request
        # The agent may stop at any time.
        with contextlib.suppress(ConnectionError):
            connection.recv(len(PREFACE), socket.MSG_WAITALL)
            connection.sendall(_frame(SETTINGS))
            for stream, request in _read_messages(connection):
                connection.sendall(self.server.respond(stream, request))


def _read_messages(connection: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Yields the stream and the body of each gRPC message, and acknowledges control frames."""
    with connection.makefile("rb") as reader:
        while len(header := reader.read(FRAME_HEADER.size)) == FRAME_HEADER.size:
            length, kind, flags, stream = FRAME_HEADER.unpack(header)
            payload = reader.read(int.from_bytes(length, "big"))

            if kind == SETTINGS and not flags & ACK:
                connection.sendall(_frame(SETTINGS, ACK))
            elif kind == PING and not flags & ACK:
                connection.sendall(_frame(PING, ACK, payload=payload))
            elif kind == DATA and payload:
                yield stream, payload[MESSAGE_HEADER.size :]


def _frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return FRAME_HEADER.pack(len(payload).to_bytes(3, "big"), kind, flags, stream) + payload


def _headers(stream: int, headers: dict[str, str], flags: int = 0) -> bytes:
    # In HPACK, a zero byte begins an uncompressed header.
    literals = [b"\0" + _with_length(name) + _with_length(value) for name, value in headers.items()]
    return _frame(HEADERS, END_HEADERS | flags, stream, b"".join(literals))


def _message(stream: int, body: bytes, flags: int = 0) -> bytes:
    return _frame(DATA, flags, stream, MESSAGE_HEADER.pack(False, len(body)) + body)


def _field(number: int, value: str | bytes) -> bytes:
    """Encodes a string or a nested message in protobuf, where both have the wire type 2."""
    return bytes([number << 3 | 2]) + _with_length(value)


def _with_length(value: str | bytes) -> bytes:
    """Prefixes a value of less than 127 bytes with its length."""
    data = value.encode() if isinstance(value, str) else value
    return bytes([len(data)]) + data
