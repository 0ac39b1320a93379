"""A receiver of the alerts and the heartbeat of a cluster."""

import http.server
import json
import threading
from typing import Self

from lab.api import Object
from lab.cluster import Cluster
from lab.waiting import wait_until


class AlertReceiver:
    """An HTTP server at an address of the sandbox, which runs during a `with` block."""

    def __init__(self, address: str = "127.0.0.1") -> None:
        # Bodies of the calls of the webhook, with the keys `status`, `title` and `text`.
        self.messages: list[Object] = []
        self.heartbeats = 0
        receiver = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                if self.path == "/heartbeat":
                    receiver.heartbeats += 1
                else:
                    receiver.messages.append(json.loads(body))
                self.send_response(204)
                self.end_headers()

            do_GET = do_POST

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._server = http.server.ThreadingHTTPServer((address, 0), Handler)
        self.webhook_url = f"http://{address}:{self._server.server_port}/alert"
        self.heartbeat_url = f"http://{address}:{self._server.server_port}/heartbeat"

    def subscribe(self, cluster: Cluster) -> None:
        """Makes a cluster send its alerts here after a second, and waits for a test alert."""
        settings = {
            "webhook": self.webhook_url,
            "heartbeat": self.heartbeat_url,
            "delay-seconds": "1",
        }
        secret = {"metadata": {"name": "orlop-alerts"}, "stringData": settings}
        cluster.api.create("/api/v1/namespaces/kube-system/secrets", secret)

        send_test = cluster.orlop.bind("alerts", "test")
        wait_until(
            lambda: send_test(check=False).ok,
            "a test alert is delivered",
            details=lambda: send_test(check=False),
        )

    def firing(self) -> list[str]:
        """Returns title and text of the alerts that have fired. The leader checks every 30 s."""
        fired = [message for message in self.messages if message["status"] == "firing"]
        return [f"{message['title']} {message['text']}" for message in fired]

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
