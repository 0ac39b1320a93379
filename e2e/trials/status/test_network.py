"""The network of the guide's example, joined by nodes with each other kind of path and fault."""

import re

from lab import faults
from lab.api import Object
from lab.hosts import Host, Lab, Labs
from trials.status.guide import Check, Status, example, finding

SITES = "s1,trusted=public+v6 s2=home s3=symmetric closed=public+noudp narrow=public six=ipv6"
PRESSURE = "--eviction-hard=memory.available<1Pi,nodefs.available<99%,pid.available<100000000"
# Unlike a fault of the network, this rule also sees the packets that leave the tunnel.
DROP_PROBES = """
table inet fault {
    chain prerouting {
        type filter hook prerouting priority -300
        iifname != lo ip protocol icmp drop
    }
}
"""
# Numbers, and the times and addresses that are made of them.
NUMBERS = r"(?<!\w)\d[\d.:]*"


def test_network(labs: Labs) -> None:
    """`orlop status` reports nodes, and the paths between them, as the guide says."""
    lab = labs.internet(SITES, ssh=False, with_orlop=True)
    status = Status(lab["s1"].orlop)

    check_example(lab, status)
    with faults.dropped(target=lab["narrow"], match="meta l4proto udp meta length > 1000"):
        check_paths(lab, status)
        check_faulty_node(lab, status)
        check_lost_paths(lab, status)


def pair(first: str, second: str, state: str, reason: str = "") -> Check:
    """Expects a path between two nodes, with a reason that contains `reason`."""

    def matches(path: Object) -> bool:
        is_between = set(path["nodes"]) == {first, second}
        return is_between and path["state"] == state and reason in path["reason"]

    description = f"that the path between {first} and {second} is {state} {reason}"
    return Check("network", description, lambda found: any(map(matches, found.get("pairs", []))))


def line_pattern(line: str) -> str:
    """Returns a pattern for a line of an example, with any numbers and any widths of columns."""
    words = [r"[\d.:]+".join(map(re.escape, re.split(NUMBERS, word))) for word in line.split()]
    return "^ *" + " +".join(words) + "$"


def join(host: Host, role: str, *flags: str) -> None:
    """Joins with the flags that `token create` prints. They also have the server's IPv6 address."""
    token_flags = ["--for-server"] if role == "server" else []
    printed = host.lab["s1"].orlop("token", "create", *token_flags).output
    servers = re.findall(r"--join '?([^\s']+)", printed)[0]
    token = re.findall(r"--token (\S+)", printed)[0]
    host.start(role, "--join", servers, "--token", token, *flags)


def trusted_network(lab: Lab) -> str:
    prefix = lab["s1"].public_address.rpartition(".")[0]
    return f"--trusted-network={prefix}.0/24"


def check_example(lab: Lab, status: Status) -> None:
    lab["s1"].start_server("--enable-agent", trusted_network(lab))
    join(lab["s2"], "server", "--enable-agent")
    status.shows({"two servers": [finding("servers", "warning", "servers", "^TwoVoters")]})
    join(lab["s3"], "server", "--enable-agent")

    status.prints(*map(line_pattern, example("Network").splitlines()))
    status.shows(
        {
            "`direct`": [pair("s1", "s2", "direct")],
            "`relayed`": [pair("s2", "s3", "relayed")],
            "A node is behind a symmetric NAT": [
                pair("s2", "s3", "relayed", "s3 is behind a symmetric NAT")
            ],
            "A relayed path is a warning, and so is a quorum that depends on a relay": [
                finding("network", "warning", "s2", "^Relayed"),
                finding("network", "warning", "s1", "^QuorumDependsOnRelay"),
            ],
        }
    )


def check_paths(lab: Lab, status: Status) -> None:
    join(lab["trusted"], "agent", trusted_network(lab))
    join(lab["closed"], "agent")
    join(lab["narrow"], "agent", PRESSURE)
    join(lab["six"], "agent")

    status.shows(
        {
            "`plain`": [pair("s1", "trusted", "plain")],
            "No UDP probe is answered": [
                pair("s1", "closed", "relayed", "no UDP probe is answered"),
                finding("network", "warning", "closed", "let UDP reach .*:51843"),
            ],
            "One has only IPv4, and the other only IPv6": [
                pair("s2", "six", "relayed", "one has only IPv4")
            ],
            "Large UDP packets are lost": [
                pair("s1", "narrow", "relayed", "large UDP packets are lost")
            ],
            "Memory, disk or PID pressure": [
                finding("nodes", "problem", "narrow", "^MemoryPressure"),
                finding("nodes", "problem", "narrow", "^DiskPressure"),
                finding("nodes", "problem", "narrow", "^PIDPressure"),
            ],
        }
    )


def check_faulty_node(lab: Lab, status: Status) -> None:
    # Another program has port 80 of the node, and the host's firewall drops the probes of peers.
    host = lab["trusted"]
    host.spawn("httpd", "busybox", "httpd", "-f", "-p", "80")
    assert host.answers("http://127.0.0.1/")
    lab["s1"].orlop("create", "ingress", "site", "--rule", "site.example/*=site:80")
    host.run("nft", "-f", "-", stdin=DROP_PROBES)

    status.shows(
        {
            "It cannot reach the pods of other nodes, or listen on a port of an Ingress or Gateway": [  # noqa: E501
                finding("nodes", "problem", "trusted", "^PodNetworkUnreachable"),
                finding("nodes", "problem", "trusted", "^GatewayUnavailable"),
            ],
        }
    )


def check_lost_paths(lab: Lab, status: Status) -> None:
    # A directory keeps the WireGuard process from saving its peers when they next change.
    lab["s2"].shell("file=$(find /var/lib/orlop/ -name peers.json); rm $file; mkdir $file")
    lab["s1"].orlop("key", "rotate", "wireguard")

    lab["six"].power_off()
    with (
        faults.stalled(lab["closed"], "wireguard", restart=False),
        faults.stalled(lab["narrow"], "wireguard", restart=False),
    ):
        status.shows(
            {
                "A node reports an error of its network": [
                    finding("network", "problem", "s2", "^NetworkError")
                ],
                "Two ready nodes have no path": [
                    finding("network", "problem", "closed", "^NoPath")
                ],
                "`unreachable`": [pair("s1", "closed", "unreachable")],
                "`unknown`": [pair("closed", "narrow", "unknown")],
                "`down`": [pair("s1", "six", "down")],
            }
        )
