"""The team's hosts: what the test knows of them, and what root on a server sees of the cluster."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

from lab.faults import sync_wrapper
from lab.waiting import poll
from project import NAME, NEEDED_BY
from provider import REPOSITORY

# Hosts that the team can add later, by their kinds of network.
UNUSED_HOSTS = {"e": "public", "f": "home"}
LAPTOPS = ("laptop", "laptop2")
BEHIND_NAT = ("home", "symmetric")
BACKUP_KEY = "/var/lib/backup.key"
STATEFUL = ("db", "web", "cache", "worker")
# Reasons of findings about a node that still takes pods.
ABOUT_REPLICAS = ("FailoverBlocked", "ReplicaBehind", "ReplicaUnprotected", "ReplicaUnsupported")

# What a host runs besides Orlop, as its /etc/rc.local. The firewall lets in the documented ports.
OTHER_SOFTWARE = {
    "none": "",
    "firewall": """nft 'table inet filter {
        chain input { type filter hook input priority 0; policy drop;
            iif lo accept; ct state established,related accept
            meta l4proto { icmp, icmpv6 } accept
            tcp dport { 22, 80, 443, 6443 } accept; udp dport 51843 accept; }
        chain forward { type filter hook forward priority 0; policy drop;
            ct state established,related accept; }
    }' """,
    "private-range": """ip link add private type bridge; ip link set private up
        ip address add 10.0.0.2/32 dev private; ip route add 10.0.0.0/8 dev private""",
    "dns-server": "dnsmasq --conf-file=/dev/null --user=root --pid-file=",
}


class Unavailable(Exception):
    """No server answers."""


@dataclass
class Host:
    """The first six fields are the arguments of a line `host`."""

    name: str
    # A kind of site of the lab, or the name of an earlier host whose network this one shares.
    network: str
    # `server`, `node`, or None while the host is not part of the cluster.
    role: object = None
    # A key of OTHER_SOFTWARE.
    software: str = "none"
    # MiB for pods.
    memory: str = "1024"
    # `slow` if the step `slow-disk` can delay its syncs, which makes each sync a little slower.
    disk: str = "fast"
    is_up: bool = True
    # Whether it was removed from the cluster while it was off.
    is_retired: bool = False
    # Whether it was a server when it was retired.
    was_server: bool = False


def sites(hosts):
    """Returns the sites of the lab for the hosts, and for the other machines of the test."""

    def site(first):
        return (
            ",".join(host.name for host in hosts if first.name in (host.name, host.network))
            + f"={first.network}"
        )

    names = {host.name for host in hosts}
    own = [site(host) for host in hosts if host.network not in names]
    return [*own, ",".join([*LAPTOPS, "visitor"]) + "=home", "provider=public"]


class Cluster:
    """All hosts by their names.

    `placement` has the nodes of each service's pods after the last recovery.
    """

    def __init__(self, network, provider, hosts):
        self.network = network
        self.provider = provider
        self.hosts = {host.name: host for host in hosts}
        self.placement = {}
        # The host that had the replica of the database after the last recovery.
        self.database_replica = None
        # The server whose address is in the kubeconfig of the laptop.
        self.entry = hosts[0].name

    def members(self, *roles):
        """Returns the names of the hosts with one of these roles, or of all that are part of the
        cluster.
        """
        return [
            name for name, host in self.hosts.items() if host.role in (roles or ("server", "node"))
        ]

    def running(self, *roles):
        """Returns those members that are on and connected."""
        return [name for name in self.members(*roles) if self.hosts[name].is_up]

    def down(self):
        """Returns the members that are off or disconnected."""
        return [name for name in self.members() if not self.hosts[name].is_up]

    def is_unused(self, name):
        """Returns whether a host can become a member."""
        host = self.hosts[name]
        return host.is_up and not host.role and not host.is_retired

    def kind_of_network(self, name):
        """Returns the kind of the site of a host."""
        network = self.hosts[name].network
        return self.hosts[network].network if network in self.hosts else network

    def public(self, names):
        """Returns those of the hosts that accept connections from the internet."""
        return [name for name in names if self.kind_of_network(name) not in BEHIND_NAT]

    def has_quorum(self, without=None):
        """Returns whether most servers run, and the laptop and the hosts behind NAT can reach
        one of them.
        """
        servers = [name for name in self.running("server") if name != without]
        return 2 * len(servers) > len(self.members("server")) and bool(self.public(servers))

    def services_with_data(self, name, project):
        """Returns the services whose files are on a host."""
        stateful = [service for service in STATEFUL if service != "worker" or project.has_reports]
        return [service for service in stateful if name in self.placement.get(service, ())]

    def clients_that_need(self, name):
        """Returns the clients that cannot be served while a host is down, as `docs/promises.md`
        describes.
        """
        others = [other for other in self.running() if other != name]
        servers = [other for other in others if self.hosts[other].role == "server"]
        has_quorum = 2 * len(servers) > len(self.members("server"))

        needs_relay = len(self.public(others)) < len(others) and not self.public(servers)
        has_all_proxies = self.placement.get("proxy", set()).isdisjoint(others) and not has_quorum
        if not self.public(others) or needs_relay or has_all_proxies:
            return NEEDED_BY["proxy"]
        return {
            client
            for service in ("db", "web", "cache")
            if name in self.placement.get(service, ())
            for client in NEEDED_BY[service]
        }

    def describe(self, name):
        """Returns the words by which scripts and patterns can name a host."""
        host = self.hosts[name]
        holds = [
            f"@{service}" for service in STATEFUL[:3] if name in self.placement.get(service, ())
        ]
        entry = ["@entry"] if name == self.entry else []
        replica = ["@replica"] if name == self.database_replica else []
        return [*holds, *replica, *entry, name, host.role, self.kind_of_network(name)]

    def resolve(self, word):
        """Returns the name of the host that a script means, or None."""
        return next((name for name in self.hosts if word in self.describe(name)), None)

    def prepare(self, name):
        """Sets up what a host has before Orlop: SSH, trusted certificates, and other software."""
        self.network.lab[name].start_sshd()
        if self.kind_of_network(name) in BEHIND_NAT:
            self.network.lab[name].forward_ssh()

        if self.hosts[name].disk == "slow":
            words = sync_wrapper(self.network.lab[name])
            self.network.write(name, "/etc/systemd/wrapper", "\n".join(map(str, words)))

        trusted = "/etc/ssl/certs/ca-certificates.crt"
        self.network.write(name, trusted, self.provider.trusted.read_text())
        self.network.write(
            name,
            "/etc/rc.local",
            f"#!/bin/sh -e\n{OTHER_SOFTWARE[self.hosts[name].software]}\n",
            "755",
        )
        self.network.must(name, "/etc/rc.local")

    def configure(self, name, has_schedule, backup_key):
        """Writes the files that Orlop reads on a new host."""
        # The hosts of the lab share /tmp, and a power cut would leave files there.
        for role in ("server", "agent"):
            self.network.write(name, f"/etc/orlop/{role}.env", "TMPDIR=/run\n")
        self.network.write(name, BACKUP_KEY, backup_key, "600")
        self.write_settings(name, has_schedule)

    def write_settings(self, name, has_schedule):
        """Writes the settings of a host. Only a server can have the schedule of the backups."""
        total = int(re.search(r"MemTotal: +(\d+)", Path("/proc/meminfo").read_text())[1]) // 1024
        settings = {
            "system-reserved": f"memory={total - int(self.hosts[name].memory)}Mi",
            "eviction-pressure-transition-period": "10s",
        }
        if has_schedule:
            settings |= {
                "backup-repository": REPOSITORY,
                "backup-key-file": BACKUP_KEY,
                "backup-schedule": "* * * * *",
            }

        text = "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items())
        self.network.write(name, "/etc/orlop/config.yaml", text)

    def update_dns(self, without=None):
        """Points the name of the site at the members that accept connections."""
        names = [name for name in self.public(self.members()) if name != without]
        self.provider.point_site_at(self.network.public[name] for name in names)

    def unit(self, name):
        """Returns the systemd unit of a member."""
        return "orlop-server" if self.hosts[name].role == "server" else "orlop-agent"

    def ask(self, arguments, seconds=90):
        """Returns the JSON that `orlop ARGUMENTS` prints on a server.

        Raises Unavailable if none answers in time.
        """
        errors = {}

        def attempt():
            for server in self.running("server"):
                result = self.network.run(server, f"orlop {arguments} -o json --request-timeout 5s")
                if result.stdout.startswith("{"):
                    return json.loads(result.stdout)
                errors[server] = f"on {server}, {result}"
            return None

        if answer := poll(attempt, seconds, interval=1):
            return answer
        raise Unavailable("\n".join(errors.values()))

    def pods(self):
        """Returns the pods of the application that run or are about to."""
        pods = self.ask(f"get pods -n {NAME}")["items"]
        return [pod for pod in pods if pod["status"].get("phase") in ("Pending", "Running")]

    def claims_on(self, name):
        """Returns the names of the claims whose volumes are on a host, also those that no
        service uses any more.
        """
        volumes = [volume["spec"] for volume in self.ask("get persistentvolumes")["items"]]
        return [
            spec["claimRef"]["name"]
            for spec in volumes
            if spec["csi"]["volumeAttributes"]["node"] == name
        ]

    def read_placement(self, project):
        """Updates `placement`.

        A service whose pods wait for a host that is down keeps that host.
        """
        pods = [
            pod
            for pod in self.pods()
            if "nodeName" in pod["spec"] and "deletionTimestamp" not in pod["metadata"]
        ]
        for service in ("proxy", *STATEFUL):
            label = ("app.orlop.dev/service", project.name(service))
            nodes = {
                pod["spec"]["nodeName"]
                for pod in pods
                if label in pod["metadata"].get("labels", {}).items()
            }
            self.placement[service] = nodes or self.placement.get(service, set())

    def unready(self):
        """Returns what keeps the running members from taking pods, one line each."""
        for server in self.running("server"):
            result = self.network.run(server, "orlop get --raw /readyz --request-timeout 5s")
            if result.status != 0:
                return [f"on {server}, {result}"]
        try:
            nodes = {
                node["metadata"]["name"]: node for node in self.ask("get nodes", seconds=0)["items"]
            }
        except Unavailable as error:
            return [str(error)]

        # A Node stays ready for some seconds after its host has stopped.
        findings = self.ask("status")["sections"]["nodes"]["findings"]
        silent = {
            it["name"]: it["message"]
            for it in findings
            if it["health"] in ("problem", "unknown") and it["reason"] not in ABOUT_REPLICAS
        }

        def reasons(name):
            if name not in nodes:
                return ["it has no Node"]
            conditions = nodes[name]["status"].get("conditions", [])
            wrong = [
                it["type"] + "=" + it["status"]
                for it in conditions
                if it["status"] != ("True" if it["type"] == "Ready" else "False")
            ]
            taints = [taint["key"] for taint in nodes[name]["spec"].get("taints", [])]
            return wrong + taints + ([silent[name]] if name in silent else [])

        return [f"node {name}: {reason}" for name in self.running() for reason in reasons(name)]
