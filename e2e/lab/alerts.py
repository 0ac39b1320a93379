"""A receiver of the alerts and the heartbeat of a cluster."""

import json

from lab.api import Object
from lab.cluster import Cluster
from lab.http_server import HttpServer
from lab.waiting import wait_until


class AlertReceiver(HttpServer):
    """An HTTP server at an address of the sandbox, which runs during a `with` block."""

    def __init__(self, address: str = "127.0.0.1") -> None:
        super().__init__(address=address)
        self.webhook_url = f"{self.url}/alert"
        self.heartbeat_url = f"{self.url}/heartbeat"

    @property
    def messages(self) -> list[Object]:
        """The bodies of the calls of the webhook, with the keys `status`, `title` and `text`."""
        return [json.loads(request.body) for request in self.requests if request.path == "/alert"]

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
