"""The visitors of the site.

They write numbered rows, jobs and files through its public HTTPS address.
"""

import http.client
import itertools
import json
import re
import socket
import ssl
import threading
from dataclasses import dataclass

from history import TIMEOUT_FACTOR, now
from lab.waiting import poll
from provider import SITE

CLIENTS = ("rows", "jobs", "files")
INTERVAL = 0.4
# Like a browser, a client tries the next address of the name if one does not accept the connection.
CONNECT_TIMEOUT = 1 * TIMEOUT_FACTOR
RESPONSE_TIMEOUT = 10 * TIMEOUT_FACTOR


class RequestError(Exception):
    """A request has failed, or was answered with another status than 200."""


@dataclass
class Write:
    """One request. `error` is None if it was acknowledged."""

    number: int
    start: float
    end: float
    error: object


def summary(body):
    """Returns the title of an error page, or the beginning of another response."""
    title = re.search("<title>(.*)</title>", body)
    return title[1] if title else " ".join(body.split())[:160]


class Clients:
    """One thread for each kind of data. `writes` has the requests of each, in order."""

    def __init__(self, provider, history):
        self.provider = provider
        self.history = history
        self.tls = ssl.create_default_context(cafile=provider.trusted)
        self.writes = {client: [] for client in CLIENTS}
        self.turns = itertools.count()
        self.stopped = threading.Event()

    def start(self):
        """Starts writing."""
        for client in CLIENTS:
            threading.Thread(target=self.write_until_stopped, args=[client], daemon=True).start()

    def stop(self):
        """Sends no further requests."""
        self.stopped.set()

    def connect(self):
        """Returns a connection to one of the addresses of the site, and that address."""
        addresses = self.provider.site_addresses
        first = next(self.turns) % len(addresses)
        errors = []
        for address in addresses[first:] + addresses[:first]:
            try:
                return socket.create_connection((address, 443), CONNECT_TIMEOUT), address
            except OSError as error:
                errors.append(f"{address}: {error}")
        raise RequestError(", ".join(errors))

    def request(self, method, path):
        """Returns the JSON of the response. Raises RequestError."""
        stream, address = self.connect()
        connection = http.client.HTTPConnection(SITE)
        connection.sock = stream
        try:
            stream.settimeout(RESPONSE_TIMEOUT)
            connection.sock = self.tls.wrap_socket(stream, server_hostname=SITE)
            connection.request(method, path)
            response = connection.getresponse()
            body = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            raise RequestError(f"{address}: {error!r}") from error
        finally:
            connection.close()

        if response.status != 200:
            raise RequestError(f"{address}: status {response.status}: {summary(body)}")
        return json.loads(body)

    def read(self, path):
        """Returns the JSON at a path, or None if the site does not answer within 15 seconds."""

        def attempt():
            try:
                return [self.request("GET", path)]
            except RequestError:
                return None

        answer = poll(attempt, 15)
        return answer[0] if answer else None

    def write_until_stopped(self, client):
        """Sends one request after the other.

        The timeline gets the first of each series of failures, and its end.
        """
        writes = self.writes[client]
        while not self.stopped.wait(INTERVAL):
            number = len(writes)
            start = now()
            error = None
            try:
                self.request("PUT", f"/{client}/{number}")
            except RequestError as failure:
                error = str(failure)

            if bool(error) != bool(writes and writes[-1].error):
                self.history.log(
                    f"{client} fail: {error}" if error else f"{client} are acknowledged again"
                )
            writes.append(Write(number, start, now(), error))

    def failing(self, since):
        """Returns the clients that have not sent enough requests since then to each address, all
        with success.
        """
        count = len(self.provider.site_addresses) + 1

        def works(writes):
            last = writes[-count:]
            return len(last) == count and all(
                write.start >= since and not write.error for write in last
            )

        return {client for client, writes in self.writes.items() if not works(writes)}
