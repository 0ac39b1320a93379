"""Three servers whose disks can be made slow, and the roles that they have at the moment."""

import base64
import collections
import http.client
import os
import re
import time
from pathlib import Path

from lab import faults
from lab.hosts import API_PORT, Host, Labs
from lab.installation import install, wait_until_ready
from lab.traffic import Response
from lab.waiting import scaled, ticks
from trials.apps.load import Load

SERVER_NEEDS = ("cc", "fsfreeze", "mkfs.ext4", "ss")
CONTROLLER_LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/orlop-control-plane"
NAMESPACE = "test"
CONFIG_MAPS = f"/api/v1/namespaces/{NAMESPACE}/configmaps"
# Size of an annotation that stands out from the other traffic of an agent.
PADDING_BYTES = 200_000


class Servers:
    """A cluster on the hosts a, b and c. `via` has the test's namespace through each server."""

    def __init__(self, labs: Labs, *flags: str) -> None:
        self.lab = labs.internet("public", ssh=False, disk_mib=8192)
        self.hosts = self.lab.hosts
        self._flags = flags

        install(self.hosts, server_flags=flags, wrapper=_wrapper).create_namespace(NAMESPACE)
        self.via = {host: host.cluster().namespace(NAMESPACE) for host in self.hosts}
        # For tests in which all servers keep answering.
        self.namespace = self.via[self.hosts[0]]

    def join_again(self, host: Host, member: Host) -> None:
        """Lets a removed server join with an empty data directory."""
        host.stop("server")
        host.run("find", host.server_dir, "-mindepth", 1, "-delete")
        host.start_server(*self._flags, *member.join_flags("--for-server"), wrapper=_wrapper(host))
        self.via[host] = host.cluster().namespace(NAMESPACE)

    def leaders(self) -> dict[int, Host]:
        """Returns the leader of each Raft term that had a leader."""
        pattern = re.compile(r"this server is the Raft leader.*term=(\d+)")
        return {
            int(term): host for host in self.hosts for term in pattern.findall(host.log("server"))
        }

    def leader(self) -> Host:
        leaders = self.leaders()
        return leaders[max(leaders)]

    def controller(self) -> Host:
        """Returns the host that runs the scheduler and the controllers."""
        holder = self.namespace.api.get(CONTROLLER_LEASE)["spec"]["holderIdentity"]
        return next(host for host in self.hosts if holder.startswith(host.name))

    def watcher_and_watched(self) -> tuple[Host, Host]:
        """Returns a host, and another host whose server its agent watches.

        Returns any two hosts if all agents insist on their own servers.
        """
        for host in reversed(self.hosts):
            if watched := self._remote_server_of(host):
                return host, watched

        # An agent leaves a server that does not answer.
        host = self.hosts[-1]
        with faults.stalled(host, "server"):
            time.sleep(15)
        wait_until_ready(self.namespace.cluster, host)
        return host, self._remote_server_of(host) or self.hosts[0]

    def _remote_server_of(self, host: Host) -> Host | None:
        """Returns the other host from which an agent receives a large change of its Node."""
        before = _bytes_received_by_agent(host)
        for padding in ("x" * PADDING_BYTES, None):
            patch = {"metadata": {"annotations": {"padding": padding}}}
            self.namespace.api.patch(f"/api/v1/nodes/{host.name}", patch)

        for _ in ticks(scaled(3)):
            received = _bytes_received_by_agent(host) - before
            for server in self.lab.others(host):
                if received[server.public_address] >= PADDING_BYTES:
                    return server
        return None

    def write(self, host: Host, size: int = 0, timeout: float = 10) -> Response:
        """Creates a ConfigMap with `size` random characters. A success has the status 200."""
        text = base64.b64encode(os.urandom(size * 3 // 4)).decode()
        body = {"metadata": {"generateName": "written-"}, "data": {"text": text}}
        try:
            response = self.via[host].api.request("POST", CONFIG_MAPS, body, timeout=timeout)
        except (OSError, http.client.HTTPException) as error:
            return Response(0, repr(error))
        return Response(200, "created") if response.status == 201 else response

    def small_writes(self) -> Load:
        """Returns a load of one write per second through each server."""
        count = len(self.hosts)
        return Load(lambda number: self.write(self.hosts[number % count]), rate=count)


def _wrapper(host: Host) -> list[str | Path]:
    # The default log level leaves out snapshots.
    return [*faults.sync_wrapper(host), "env", "ORLOP_LOG=info"]


def _bytes_received_by_agent(host: Host) -> collections.Counter[str]:
    """Returns the bytes on the open connections of a server's agent, by the address of the peer."""
    # The server starts its agent as /proc/self/exe.
    pattern = rf'(\S+):{API_PORT} +users:\(\("exe".*bytes_received:(\d+)'
    sockets = host.shell(f"ss -tnipOH dport = {API_PORT}").stdout

    received: collections.Counter[str] = collections.Counter()
    for address, count in re.findall(pattern, sockets):
        received[address] += int(count)
    return received
