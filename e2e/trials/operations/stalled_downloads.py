"""1,000 clients stop reading their downloads, while the gateway's cgroup has a limit of 128 MiB.

The lab's guest has no pytest, and runs this module as a program.
"""

import contextlib
import resource
import socket
import socketserver
import threading
from pathlib import Path

from lab import manifests, sandbox
from lab.commands import run
from lab.local_cluster import LocalCluster, LocalClusters
from lab.traffic import http_get
from lab.waiting import wait_until

DOWNLOADS = 1000
LIMIT_MIB = 128


class VideoHandler(socketserver.BaseRequestHandler):
    """Responds to /video with an endless body, and to other requests with an empty body."""

    def handle(self) -> None:
        self.request.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)
        # A video ends only when the gateway closes the connection.
        with contextlib.suppress(OSError):
            is_video = self.request.recv(4096).startswith(b"GET /video")
            self.request.sendall(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n")
            while is_video:
                self.request.sendall(bytes(64 << 10))


class Backend(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = DOWNLOADS


def check_stalled_downloads(clusters: LocalClusters) -> None:
    """Asserts that the gateway is not killed, stays below its limit, and serves other clients."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    # The limit concerns a single gateway.
    cluster = clusters.start(f"--gateway-memory-limit={LIMIT_MIB}Mi", nodes=1)
    node = cluster.node_addresses()["node-1"]
    (route,) = run("ip", "-json", "route", "get", node).json()

    # One client address gets only a share of the connections.
    sources = [f"{node.rpartition('.')[0]}.{number}" for number in range(100, 200)]
    additions = "".join(f"address add {source} dev {route['dev']}\n" for source in sources)
    run("ip", "-batch", "-", stdin=additions)

    def status() -> int:
        return http_get(node, timeout=60).status

    with Backend((route["prefsrc"], 0), VideoHandler) as backend, contextlib.ExitStack() as stack:
        threading.Thread(target=backend.serve_forever, daemon=True).start()
        stack.callback(backend.shutdown)
        publish(cluster, route["prefsrc"], backend.server_address[1])
        wait_until(lambda: status() == 200, "the gateway responds", 300)
        pid = run("pgrep", "-of", f"internal gateway [^ ]*{cluster.data_dir}").output
        gateway = Path("/proc", pid)

        for index in range(DOWNLOADS):
            stack.enter_context(start_download(node, sources[index % len(sources)]))

        # The gateway refuses connections until it has seen that the last downloads stall.
        wait_until(lambda: status() == 200, "the gateway responds to another client", 300)
        statuses = {status() for _ in range(100)}
        assert statuses == {200}, statuses
        assert gateway.exists(), "the gateway was killed"
        check_peak_memory(gateway)


def publish(cluster: LocalCluster, address: str, port: int) -> None:
    """Routes all requests to a backend."""
    spec = {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
    ingress = manifests.manifest("networking.k8s.io/v1", "Ingress", "web", spec)
    service = manifests.external_service("web", address, port)
    cluster.namespace("default").apply(manifests.object_list(*service, ingress))


def start_download(node: str, source: str) -> socket.socket:
    """Returns a connection that has read only the status of the video."""

    def attempt() -> socket.socket | None:
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.settimeout(60)
        client.bind((source, 0))
        # A gateway that is short of memory refuses connections for a moment.
        with contextlib.suppress(OSError):
            client.connect((node, 80))
            client.sendall(b"GET /video HTTP/1.1\r\nhost: a.test\r\n\r\n")
            if client.recv(12) == b"HTTP/1.1 200":
                return client
        client.close()
        return None

    return wait_until(attempt, "a download starts", 300, interval=0.1)


def check_peak_memory(process: Path) -> None:
    lines = (process / "cgroup").read_text().splitlines()
    paths = dict(line.split(":", 2)[1:] for line in lines)
    if "memory" in paths:
        version = 1
        folder = Path(f"/sys/fs/cgroup/memory{paths['memory']}")
        files = ("memory.limit_in_bytes", "memory.max_usage_in_bytes")
    else:
        version = 2
        folder = Path(f"/sys/fs/cgroup{paths['']}")
        files = ("memory.max", "memory.peak")

    limit, peak = (int((folder / name).read_text()) for name in files)
    print(f"cgroup v{version}: peak {peak >> 20} of {limit >> 20} MiB")
    assert limit == LIMIT_MIB << 20
    assert peak < limit


if __name__ == "__main__":
    with contextlib.closing(LocalClusters(sandbox.directory())) as own_clusters:
        check_stalled_downloads(own_clusters)
