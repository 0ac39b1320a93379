"""A cluster of `orlop up`: one server and several nodes, without hosts of their own."""

import itertools
import signal
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from lab import cgroups, faults, images, needs
from lab.cluster import Cluster
from lab.commands import Argument, Process, Program, run
from lab.images import Image
from lab.waiting import WaitTimeout

DEFAULT_NODES = 3
_ports = itertools.count(7443, 10)


class LocalCluster(Cluster):
    """A running cluster with the nodes `node-1`, `node-2` and so on, and with the image box:1."""

    process: Process

    def __init__(
        self,
        data_dir: Path,
        nodes: int = DEFAULT_NODES,
        flags: Sequence[Argument] = (),
        env: Mapping[str, Argument] | None = None,
    ) -> None:
        self.data_dir = data_dir
        self.port = next(_ports)
        # A test can change these three before it starts the cluster again.
        self.nodes = nodes
        self.flags = list(flags)
        self.env = dict(env or {})

        self.start()
        super().__init__(data_dir / "kubeconfig")

    def start(self) -> None:
        """Starts the cluster on its data directory. Raises `CommandError` if `orlop up` ends."""
        up = Program((needs.orlop_binary(), "up"), self.env)
        self.process = up.start(
            "--data-dir", self.data_dir, "--port", self.port, "--nodes", self.nodes, *self.flags
        )
        try:
            self.process.wait_for_output("ready after")
        except WaitTimeout:
            self.stop()
            raise

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        """Sends a signal to `orlop up`, and waits until it has ended."""
        self.process.send_signal(how)
        self.process.wait(timeout=120, check=False)

    def close(self) -> None:
        """Stops the cluster, and removes the cgroups that a killed cluster leaves behind."""
        roots = cgroups.roots_named_in(self.data_dir.glob("nodes/*/agent.json"))
        self.stop()
        cgroups.remove(roots)

    def failure_logs(self) -> dict[str, str]:
        return {f"orlop up in {self.data_dir}": self.process.output}

    def agent_pid(self, node: str) -> int:
        pattern = f"internal agent {self.data_dir}/nodes/{node}/agent.json"
        return int(run("pgrep", "-f", pattern).stdout)

    def stalled_agent(self, node: str) -> AbstractContextManager[None]:
        """Stops the agent of a node for a `with` block, in which Orlop does not restart it."""
        return faults.stopped([self.agent_pid(node)], [self.data_dir / "nodes" / node])

    def load_image_on_nodes(self, image: Image) -> None:
        """Loads an image into the store of each node, where the pods of manifests find it."""
        with image.archive() as archive:
            self.orlop("image", "load", "--local", "--data-dir", self.data_dir, archive)


class LocalClusters:
    """Starts the clusters of one test, and stops them at its end."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.started: list[LocalCluster] = []

    def start(
        self,
        *flags: Argument,
        nodes: int = DEFAULT_NODES,
        hollow: bool = False,
        env: Mapping[str, Argument] | None = None,
    ) -> LocalCluster:
        """Runs `orlop up FLAGS`. Hollow nodes only pretend to run containers."""
        if hollow:
            flags = (*flags, "--runtime", "hollow")

        data_dir = self.folder / f"data-{len(self.started) + 1}"
        cluster = LocalCluster(data_dir, nodes, flags, env)
        self.started.append(cluster)

        if not hollow:
            cluster.load_image_on_nodes(images.busybox())
        return cluster

    def close(self) -> None:
        for cluster in self.started:
            cluster.close()

    def failure_logs(self) -> dict[str, str]:
        return dict(log for cluster in self.started for log in cluster.failure_logs().items())
