"""HTTP requests to applications."""

import dataclasses
import http.client
import json
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Self


@dataclasses.dataclass(frozen=True)
class Response:
    """An HTTP response. With status 0 there was no response, and `text` is the error."""

    status: int
    # The body, without surrounding white space.
    text: str
    headers: http.client.HTTPMessage = dataclasses.field(
        default_factory=http.client.HTTPMessage, compare=False, repr=False
    )

    @classmethod
    def read(cls, connection: http.client.HTTPConnection) -> Self:
        response = connection.getresponse()
        text = response.read().decode(errors="replace").strip()
        return cls(response.status, text, response.headers)

    def json(self) -> Any:
        return json.loads(self.text)


def http_get(
    address: str,
    port: int = 80,
    path: str = "/",
    host: str | None = None,
    timeout: float = 5,
    headers: Mapping[str, str] | None = None,
    source: str | None = None,
) -> Response:
    """Sends a request on a new connection, with the Host header `host`, from the IP `source`."""
    all_headers = dict(headers or {})
    if host:
        all_headers["Host"] = host
    return http_request("GET", address, port, path, all_headers, timeout=timeout, source=source)


def http_request(
    method: str,
    address: str,
    port: int = 80,
    path: str = "/",
    headers: Mapping[str, str] | None = None,
    body: str | bytes | None = None,
    tls: ssl.SSLContext | None = None,
    timeout: float = 5,
    source: str | None = None,
) -> Response:
    """Like `http_get`, for any request. With `tls`, the Host header is also the server's name."""
    headers = headers or {}
    source_address = (source, 0) if source else None
    connection = http.client.HTTPConnection(address, port, timeout, source_address)
    try:
        connection.connect()
        if tls:
            server_name = headers.get("Host", address)
            connection.sock = tls.wrap_socket(connection.sock, server_hostname=server_name)

        connection.request(method, path, body, headers)
        return Response.read(connection)
    except (OSError, http.client.HTTPException) as error:
        return Response(0, repr(error))
    finally:
        connection.close()


class Visitors:
    """Repeats a request while a `with` block runs, at most `limit` times."""

    def __init__(
        self, request: Callable[[], Response], interval: float = 0.2, limit: int = 10_000
    ) -> None:
        self.responses: list[Response] = []
        # Seconds during which requests failed.
        self.downtime = 0.0
        self._error: Exception | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(
            target=self._visit, args=(request, interval, limit), daemon=True
        )

    @property
    def failures(self) -> list[Response]:
        """The responses with another status than 200."""
        return [response for response in self.responses if response.status != 200]

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()
        # Otherwise visitors that have stopped early would report no failures.
        if self._error:
            raise self._error

    def _visit(self, request: Callable[[], Response], interval: float, limit: int) -> None:
        for _ in range(limit):
            began = time.monotonic()
            try:
                response = request()
            except Exception as error:
                self._error = error
                return

            self.responses.append(response)
            is_stopped = self._stopped.wait(interval)
            if response.status != 200:
                self.downtime += time.monotonic() - began
            if is_stopped:
                return
        self._error = RuntimeError(f"the visitors stopped early, after {limit} requests")
