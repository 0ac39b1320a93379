"""An HTTP server in the test's process, which plays a registry or a receiver of alerts."""

import dataclasses
import email.message
import http.server
import ssl
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any, Self


@dataclasses.dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: email.message.Message = dataclasses.field(repr=False)
    body: bytes


@dataclasses.dataclass(frozen=True)
class Reply:
    status: int = 200
    body: bytes = b""
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)


class _Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        # In tests of timeouts and certificates, clients close their connections early.
        if not isinstance(sys.exception(), ConnectionError | ssl.SSLError):
            super().handle_error(request, client_address)


class HttpServer:
    """Answers and records requests while a `with` block runs, by default on a free port.

    A request for `early_path` is answered without waiting for its body.
    """

    def __init__(
        self,
        respond: Callable[[Request], Reply] = lambda _: Reply(),
        address: str = "127.0.0.1",
        tls: ssl.SSLContext | None = None,
        keep_alive: bool = False,
        early_path: str | None = None,
        port: int = 0,
    ) -> None:
        requests: list[Request] = []

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1" if keep_alive else "HTTP/1.0"

            def answer(self) -> None:
                length = int(self.headers.get("Content-Length", 0))
                body = b"" if self.path == early_path else self.rfile.read(length)
                request = Request(self.command, self.path, self.headers, body)
                requests.append(request)
                reply = respond(request)

                self.send_response(reply.status)
                for name, value in reply.headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(reply.body)))
                self.end_headers()
                if self.command != "HEAD":
                    self.wfile.write(reply.body)

            do_GET = do_HEAD = do_OPTIONS = do_POST = answer

            def log_message(self, *_: object) -> None:
                pass

        self._server = _Server((address, port), Handler)
        if tls:
            # A failing handshake must not hold up the thread that accepts connections.
            self._server.socket = tls.wrap_socket(
                self._server.socket, server_side=True, do_handshake_on_connect=False
            )

        self.requests = requests
        self.port = self._server.server_port
        self.url = f"{'https' if tls else 'http'}://{address}:{self.port}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
