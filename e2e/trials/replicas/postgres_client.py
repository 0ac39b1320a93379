"""A minimal client of PostgreSQL's protocol. Unlike psql, it tells when each commit returns."""

import socket
import struct
from collections.abc import Iterator

PROTOCOL_VERSION = 3 << 16

# Types of messages. The startup message has no type.
STARTUP = b""
QUERY = b"Q"
DATA_ROW = b"D"
ERROR_RESPONSE = b"E"
READY_FOR_QUERY = b"Z"


class Connection:
    """A connection of the user postgres, without a password. Each failure is an `OSError`."""

    def __init__(self, address: str, port: int, timeout: float) -> None:
        self.socket = socket.create_connection((address, port), timeout)
        self._reader = self.socket.makefile("rb")
        try:
            self._exchange(STARTUP, struct.pack("!I", PROTOCOL_VERSION) + b"user\0postgres\0\0")
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self._reader.close()
        self.socket.close()

    def query(self, sql: str) -> list[list[str]]:
        """Returns the rows, after the transaction has ended."""
        return self._exchange(QUERY, sql.encode() + b"\0")

    def _exchange(self, request_type: bytes, request: bytes) -> list[list[str]]:
        # The length of a message includes the four bytes of the length itself.
        self.socket.sendall(request_type + struct.pack("!I", len(request) + 4) + request)

        rows: list[list[str]] = []
        while True:
            message_type, length = struct.unpack("!cI", self._read(5))
            body = self._read(length - 4)
            if message_type == READY_FOR_QUERY:
                return rows
            if message_type == ERROR_RESPONSE:
                raise OSError(body.replace(b"\0", b" ").decode(errors="replace"))
            if message_type == DATA_ROW:
                rows.append(list(_columns(body)))

    def _read(self, length: int) -> bytes:
        data = self._reader.read(length)
        if len(data) < length:
            raise ConnectionError("the server has closed the connection")
        return data


def _columns(row: bytes) -> Iterator[str]:
    """Decodes a row: the number of columns, and then each value after its length (-1 for NULL)."""
    rest = row[2:]
    while rest:
        (length,) = struct.unpack_from("!i", rest)
        end = 4 + max(0, length)
        yield rest[4:end].decode()
        rest = rest[end:]
