"""Requests at a fixed rate, however long the responses take.

The gateway holds requests while it waits for a pod. `lab.traffic.Visitors` would then wait too,
and send nothing during the time that matters.
"""

import collections
import resource
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Self

from lab.app import App
from lab.traffic import Response, http_get
from lab.waiting import wait_until

# Seconds that a request waits for its response: longer than the gateway holds it.
REQUEST_TIMEOUT = 50
# Maximum duration of a load, in seconds.
MAX_DURATION = 1800


class Load:
    """Calls `send` with the number of the request, `rate` times a second, in a `with` block."""

    def __init__(self, send: Callable[[int], Response], rate: int) -> None:
        self._send = send
        self._rate = rate
        # When each failed request was sent, and its response.
        self._failed: list[tuple[float, Response]] = []
        self._requests: list[Future[None]] = []
        self._stopped = threading.Event()
        self._threads = ThreadPoolExecutor(rate * REQUEST_TIMEOUT)

    @property
    def failures(self) -> dict[Response, int]:
        """How often each response with another status than 200 has occurred."""
        return dict(collections.Counter(response for _, response in self._failed))

    @property
    def outage(self) -> float:
        """Seconds between sending the first and the last request that failed."""
        times = [sent for sent, _ in self._failed]
        return max(times) - min(times) if times else 0

    def __enter__(self) -> Self:
        # Each held request has a socket.
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

        self._scheduler = self._threads.submit(self._schedule)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()

        # Reading a result raises the thread's error, which would otherwise look like a success.
        with self._threads:
            self._scheduler.result()
            for request in self._requests:
                request.result()

    def _schedule(self) -> None:
        began = time.monotonic()
        for number in range(self._rate * MAX_DURATION):
            due = began + number / self._rate
            if self._stopped.wait(max(0, due - time.monotonic())):
                return
            self._requests.append(self._threads.submit(self._request, number))
        raise RuntimeError(f"the load stopped early, after {MAX_DURATION} s")

    def _request(self, number: int) -> None:
        sent = time.monotonic()
        response = self._send(number)
        if response.status != 200:
            self._failed.append((sent, response))


def page_views(app: App) -> Load:
    """Waits until all nodes serve the App, and returns ten requests a second through all nodes."""
    addresses = sorted(app.cluster.node_addresses().values())
    wait_until(
        lambda: all(app.get(address=address).status == 200 for address in addresses),
        "all gateways serve the App",
        timeout=10,
    )

    def send(number: int) -> Response:
        return http_get(addresses[number % len(addresses)], host=app.host, timeout=REQUEST_TIMEOUT)

    return Load(send, rate=10)
