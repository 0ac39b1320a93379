"""Clients that read, write, delete and watch a few ConfigMaps, and record what they see."""

import contextlib
import http.client
import itertools
import json
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from lab.api import Object
from lab.hosts import Host
from lab.traffic import Response
from lab.waiting import assert_becomes, wait_until
from trials.hosts.consistency import Event, Operation, Watch
from trials.hosts.servers import CONFIG_MAPS, Servers

KEYS = [f"key-{number}" for number in range(4)]
# Each server has a client with each of these timeouts, in seconds.
CLIENT_TIMEOUTS = (1, 3, 15)
# The errors of a connection that breaks, also in the middle of an object.
CONNECTION_ERRORS = (OSError, http.client.HTTPException, json.JSONDecodeError)
GONE = 410


class History:
    """The input of `consistency.violations`."""

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        self.operations: list[Operation] = []
        self.watches: list[Watch] = []
        # The watches that no server could resume, and that have therefore started again.
        self.expired: list[str] = []
        # The highest revision that any client has seen. A race can only lower it, which is safe.
        self.floor = _revision(servers.namespace.api.get(CONFIG_MAPS))
        self.values = map(str, itertools.count())

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        hosts = self.servers.hosts
        watchers = [_Watcher(self, host.name, [host]) for host in hosts]
        watchers.append(_Watcher(self, "roaming", hosts))
        watchers.append(_Watcher(self, "roaming-red", hosts, only_red=True))
        clients = [_Client(self, host, timeout) for host in hosts for timeout in CLIENT_TIMEOUTS]

        with _repeating([watcher.resume for watcher in watchers]):
            with _repeating([client.act for client in clients]):
                yield

            # Each server must have the final state, and each watch must get to a final write.
            for host in hosts:
                client = _Client(self, host, timeout=20)
                wait_until(client.list_keys, f"{host} answers")
            end = wait_until(client.write_marker, "the last write succeeds")
            assert_becomes(
                lambda: [watcher.watch.name for watcher in watchers if watcher.watch.end < end], []
            )

        # A write that timed out can still be applied while the watches stop, one after the other.
        for watch in self.watches:
            watch.events = [event for event in watch.events if event.revision <= end]


class _Client:
    """A client of one server, with one request at a time."""

    def __init__(self, history: History, host: Host, timeout: float) -> None:
        self.history = history
        self.host = host
        self.timeout = timeout
        self.connection = self._connect()
        # The revision of each key that existed when this client last read it.
        self.known: dict[str, int] = {}

    def act(self) -> None:
        """Mostly reads a key and then writes it. A write without a read usually conflicts."""
        key = random.choice(KEYS)
        (read,) = random.choices(["get", "list", "cached", None], weights=[70, 10, 5, 15])
        if read == "get":
            self._get(key)
        elif read == "list":
            self.list_keys()
        elif read == "cached":
            self._send(Operation("cached", key), "GET", f"/{key}?resourceVersion=0")

        (write,) = random.choices(["put", "delete", None], weights=[60, 10, 30])
        if write == "put":
            self._put(key, random.choice(["red", "blue"]))
        elif write == "delete" and key in self.known:
            options = {"preconditions": {"resourceVersion": str(self.known[key])}}
            self._send(Operation("delete", key, base=self.known[key]), "DELETE", f"/{key}", options)

    def list_keys(self) -> bool:
        return self._send(Operation("list"), "GET", "?labelSelector=colour").succeeded

    def write_marker(self) -> int:
        """Creates a key that all watches see. Returns its revision, or 0 after a failure."""
        return self._put(f"marker-{next(self.history.values)}", "red").revision

    def _get(self, key: str) -> None:
        operation = self._send(Operation("get", key), "GET", f"/{key}")
        if operation.succeeded:
            self.known[key] = operation.revision
        elif operation.status == 404:
            self.known.pop(key, None)

    def _put(self, key: str, colour: str) -> Operation:
        value = next(self.history.values)
        metadata = {"name": key, "labels": {"colour": colour}}
        body = {"metadata": metadata, "data": {"value": value}}
        if key not in self.known:
            return self._send(Operation("create", key, value), "POST", "", body)

        metadata["resourceVersion"] = str(self.known[key])
        return self._send(Operation("swap", key, value, self.known[key]), "PUT", f"/{key}", body)

    def _send(
        self, operation: Operation, method: str, path: str, body: Object | None = None
    ) -> Operation:
        operation.floor = self.history.floor
        operation.began = time.monotonic()
        try:
            data = json.dumps(body) if body else None
            self.connection.request(
                method, CONFIG_MAPS + path, data, {"Content-Type": "application/json"}
            )
            response = Response.read(self.connection)
            answer = response.json()
            operation.status = response.status
        except CONNECTION_ERRORS:
            self.connection.close()
            self.connection = self._connect()
        operation.ended = time.monotonic()

        if operation.succeeded and operation.kind != "delete":
            operation.revision = _revision(answer)
            self.history.floor = max(self.history.floor, operation.revision)
            if operation.kind == "list":
                operation.listed = {
                    item["metadata"]["name"]: _revision(item) for item in answer["items"]
                }
            elif method == "GET":
                operation.value = answer["data"]["value"]

        self.history.operations.append(operation)
        return operation

    def _connect(self) -> http.client.HTTPSConnection:
        return self.history.servers.via[self.host].api.connect(self.timeout)


class _Watcher:
    """Follows one watch through some servers. With several servers, it moves every 2 seconds."""

    def __init__(
        self, history: History, name: str, hosts: list[Host], only_red: bool = False
    ) -> None:
        self.history = history
        self.hosts = hosts
        self.watch = Watch(name, only_red, history.floor, history.floor)
        history.watches.append(self.watch)
        # The servers that lack the next event, for example because they installed a snapshot.
        self.gone: set[Host] = set()

    def resume(self) -> None:
        if self.gone == set(self.history.servers.hosts):
            self._start_again()

        hosts = self.history.servers.lab.others(*self.gone) if self.gone else self.hosts
        host = random.choice(hosts)
        seconds = 2 if self.gone or len(hosts) > 1 else 20
        selector = "colour=red" if self.watch.only_red else "colour"
        query = f"watch=1&allowWatchBookmarks=true&labelSelector={selector}"
        query += f"&resourceVersion={self.watch.end}&timeoutSeconds={seconds}"

        connection = self.history.servers.via[host].api.connect(seconds + 1)
        with contextlib.suppress(*CONNECTION_ERRORS), contextlib.closing(connection):
            connection.request("GET", f"{CONFIG_MAPS}?{query}")
            if self._record(connection.getresponse()) == GONE:
                self.gone.add(host)

    def _record(self, response: http.client.HTTPResponse) -> int:
        """Records the events of a response, and returns the status with which it ended."""
        if response.status != 200:
            return response.status

        for event in map(json.loads, response):
            item = event["object"]
            if event["type"] == "ERROR":
                return item["code"]

            revision = _revision(item)
            if event["type"] != "BOOKMARK":
                key = item["metadata"]["name"]
                is_red = item["metadata"]["labels"]["colour"] == "red"
                self.watch.events.append(
                    Event(revision, event["type"], key, item["data"]["value"], is_red)
                )
            self.watch.end = revision
            self.history.floor = max(self.history.floor, revision)
            self.gone.clear()
        return response.status

    def _start_again(self) -> None:
        """Continues where the furthest watch is, so that the log of all watches has no gap."""
        start = max(watch.end for watch in self.history.watches if not watch.only_red)
        self.history.expired.append(self.watch.name)
        self.watch = Watch(self.watch.name, self.watch.only_red, start, start)
        self.history.watches.append(self.watch)
        self.gone.clear()


@contextlib.contextmanager
def _repeating(steps: Sequence[Callable[[], None]]) -> Iterator[None]:
    """Repeats each step in its own thread, with short random pauses, while the block runs."""
    stopped = threading.Event()

    def repeat(step: Callable[[], None]) -> None:
        while not stopped.wait(random.uniform(0, 0.3)):
            step()

    with ThreadPoolExecutor(len(steps)) as pool:
        threads = [pool.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stopped.set()
            for thread in threads:
                thread.result()


def _revision(item: Object) -> int:
    return int(item["metadata"]["resourceVersion"])
