"""A web service with a volume for uploads, and its visitors."""

import time
from http.client import HTTPConnection, HTTPException

from lab import images
from lab.app import App
from lab.commands import Result
from lab.traffic import Response
from trials.apps.load import REQUEST_TIMEOUT, Load
from trials.apps.programs import cgi_layer

# The server starts in 3 s, and exits at the stop signal, whatever it is doing. Its listen backlog
# is 9.
PROJECT = """
x-orlop: {rollout: {observation: 1s, progressDeadline: %(deadline)ds}}
services:
  %(service)s:
    image: uploads:1
    restart: always
    init: true
    command: [sh, -c, "sleep 3; exec httpd -f -p %(port)d -h /www"]
    environment: {RELEASE: "%(release)d"}
    volumes: [uploads:/uploads]
    x-orlop: {host: %(host)s, port: 8000}
volumes: {uploads: {}}
"""

# An upload takes long enough for each stop to meet a request in flight.
UPLOAD = r"""#!/bin/sh
read -r line
sleep 0.1
echo "$line" >> /uploads/lines
printf 'Content-Type: text/plain\r\n\r\nstored'
"""

# Seconds for which a visitor reuses an idle connection.
MAX_IDLE_TIME = 2


class UploadSite:
    """The service in the project of `app`. An upload is a line with the number of its request."""

    def __init__(self, app: App) -> None:
        self.app = app
        self.acknowledged: list[str] = []
        self._addresses = sorted(app.cluster.node_addresses().values())
        # The idle connections to each address, with the time of their last use.
        self._idle: dict[str, list[tuple[HTTPConnection, float]]] = {
            address: [] for address in self._addresses
        }

        page = images.layer(images.file("www/index.html", "hello"))
        app.load_image(images.busybox("uploads:1", cgi_layer("upload", UPLOAD), page))

    def deploy(
        self, release: int, service: str = "web", port: int = 8000, check: bool = True
    ) -> Result:
        """Deploys a release. With another port than 8000, it never becomes ready."""
        values = {"service": service, "port": port, "release": release, "host": self.app.host}
        # The site is down until a release that hangs has missed its deadline.
        values["deadline"] = 300 if port == 8000 else 18
        self.app.write_compose(PROJECT % values)
        return self.app.deploy(check=check, timeout=400)

    def stored(self) -> list[str]:
        """Returns the uploads on the volume of the service `web`."""
        return self.app.exec("web", "cat /uploads/lines").stdout.split()

    def load(self) -> Load:
        """Returns 100 requests a second through all nodes.

        Every fifth request is an upload. Every second request leaves its connection open.
        """
        return Load(self._send, rate=100)

    def _send(self, number: int) -> Response:
        address = self._addresses[number // 2 % len(self._addresses)]
        connection = self._connect(address)
        is_upload = number % 5 == 0
        method, path = ("POST", "/cgi-bin/upload") if is_upload else ("GET", "/")
        body = f"{number}\n" if is_upload else None

        try:
            connection.request(method, path, body, {"Host": self.app.host})
            response = Response.read(connection)
        except (OSError, HTTPException) as error:
            response = Response(0, repr(error))

        # A truncated body is a failure too, although its status is 200.
        if response != Response(200, "stored" if is_upload else "hello"):
            connection.close()
            return Response(0, f"{method}: {response.status} {response.text}")

        if is_upload:
            self.acknowledged.append(str(number))
        if number % 2:
            self._idle[address].append((connection, time.monotonic()))
        else:
            connection.close()
        return response

    def _connect(self, address: str) -> HTTPConnection:
        """Returns a connection that was used a moment ago, or a new connection."""
        while True:
            try:
                connection, last_use = self._idle[address].pop()
            except IndexError:
                return HTTPConnection(address, 80, timeout=REQUEST_TIMEOUT)

            if time.monotonic() - last_use < MAX_IDLE_TIME:
                return connection
            connection.close()
