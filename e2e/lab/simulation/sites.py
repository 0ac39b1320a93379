"""Sites: the networks of a lab. A site has a router with a bridge, and a port for each host."""

import abc
import ipaddress
from collections.abc import Iterable
from pathlib import Path

from lab.simulation import LabError, python_program
from lab.simulation.machines import Machine
from lab.waiting import wait_until

TOPOLOGIES = {
    "public": "a=public b=public c=public",
    "segment": "a,outsider=public b=public",
    "cloud": "a=cloud b=cloud c=public",
    "vpc": "a,b,c=cloud",
    "homes": "a=public b=home c=home d=symmetric",
    "pppoe": "a=public b=public+mtu1400+clamp+nofrag c=public+mtu1400",
    "ipv6": "a=public+v6 b=ipv6 c=public",
    "anywhere": "a=public+v6 b=cloud c=home+mtu1400+clamp d=symmetric e=ipv6 outsider=public+v6",
}
KINDS = {
    "public": "public IPv4 address on the interface",
    "large": "the same for up to 250 hosts, which reach each other through the router",
    "ipv6": "public IPv6 address, no IPv4",
    "cloud": "172.31.0.0/24 behind 1:1 NAT; the network drops packets with foreign addresses",
    "home": "192.168.1.0/24 behind NAT that keeps source ports; accepts only responses",
    "symmetric": "the same, with a random source port for each destination",
    "lan": "a bridge in the network namespace of the caller; must be the only site",
}
OPTIONS = {
    "v6": "also a public IPv6 address; behind NAT routers, it accepts only responses",
    "mtu1400": "the uplink has MTU 1400, and nobody reports that by ICMP",
    "clamp": "the router lowers the MSS of TCP to fit the uplink, as most PPPoE routers do",
    "nofrag": "the uplink drops IPv4 fragments",
    "noudp": "the uplink drops UDP",
    "far": "the uplink adds 75 ms in each direction (in user space, which limits throughput)",
}
PRIVATE_PREFIXES = {"cloud": "172.31.0", "home": "192.168.1", "symmetric": "192.168.1"}
MAX_SITES = 15
FAR_MILLISECONDS = 75


class Site(abc.ABC):
    """A site, from a text such as `a,b=home+v6`. `moved` names the renumbered machines."""

    router: Machine
    bridge: str
    gateway: str
    prefix_length: int
    name_server: str
    # Address at which the hosts reach the test.
    test_address: str
    max_hosts: int

    def __init__(self, directory: Path, number: int, text: str, moved: Iterable[str]) -> None:
        hosts, _, self.description = text.partition("=")
        self.number = number
        self.text = text
        self.moved = set(moved)
        self.hosts = hosts.split(",")
        self.kind, *self.options = self.description.split("+")
        self.internet = Machine(directory / "internet")

        self.has_ipv4 = self.kind != "ipv6"
        self.has_ipv6 = self.kind == "ipv6" or "v6" in self.options
        self.masquerades = self.kind in ("home", "symmetric")

    @abc.abstractmethod
    def create(self) -> None:
        """Creates the router and its bridge."""

    @abc.abstractmethod
    def remove(self) -> None:
        """Removes what `create` has created, also if it was interrupted."""

    @abc.abstractmethod
    def configure_router(self) -> None:
        """Applies the current addresses to the router."""

    @abc.abstractmethod
    def address(self, host: str) -> str:
        """Returns the IPv4 address on the interface of a host."""

    @abc.abstractmethod
    def port(self, host: str) -> str:
        """Returns the router's end of the link to a host."""

    def public_address(self, host: str) -> str:
        """Returns the IPv4 address that other sites see."""
        return self.address(host)

    def address6(self, host: str) -> str:
        return f"2001:db8:{self.number}::{2 + self._position(host)}"

    def detour(self, host: str) -> str:
        """Returns the name of a bridge that a fault can put between a host and its site."""
        return f"{self.port(host)}d"

    def connect(self, host: Machine) -> None:
        """Gives a host that has just booted its interface and its addresses."""
        port = self.port(host.name)
        mac_address = self._mac_address(2 + self.hosts.index(host.name))
        # The port of the previous boot disappears some time after the host.
        self.router.configure(f"""
            ip link del {port} 2>/dev/null || true
            ip link add {port} up type veth peer name eth0 address {mac_address} netns {host.pid}
        """)
        self.set_link(host.name, up=True)

        host.set_sysctls({"net.ipv4.ip_forward": 0, "net.ipv4.conf.all.rp_filter": 2})
        self.configure_host(host)

    def disconnect(self, host: str) -> None:
        """Drops all packets from and to a host until it boots. Its port may be gone already."""
        self.router.configure(f"ip link set {self.port(host)} nomaster 2>/dev/null || true")

    def set_link(self, host: str, up: bool) -> None:
        """Adds the port of a host to its bridge, or removes it. The host keeps its carrier."""
        change = f"ip link set {self.port(host)}"
        if up:
            via_detour = f"{change} master {self.detour(host)} 2>/dev/null"
            self.router.configure(f"{via_detour} || {change} master {self.bridge}")
        else:
            self.router.configure(f"{change} nomaster")

    def configure_host(self, host: Machine) -> None:
        """Applies the current addresses to a running host."""
        script = ["ip link set eth0 up", "ip addr flush dev eth0 scope global"]
        if self.kind == "large":
            script.append(f"ip addr add {self.address(host.name)}/32 dev eth0")
            script.append(f"ip route replace default via {self.gateway} dev eth0 onlink")
        elif self.has_ipv4:
            script.append(f"ip addr add {self.address(host.name)}/{self.prefix_length} dev eth0")
            script.append(f"ip route replace default via {self.gateway}")
        if self.has_ipv6:
            script.append(f"ip addr add {self.address6(host.name)}/64 dev eth0 nodad")
            script.append(f"ip route replace default via 2001:db8:{self.number}::1")
        host.configure("; ".join(script))

    def _position(self, host: str) -> int:
        """Returns the position of a host's address among the addresses for hosts."""
        return self.hosts.index(host) + (self.max_hosts if host in self.moved else 0)

    def _mac_address(self, index: int) -> str:
        """Returns an address that survives reboots, so that ARP caches stay valid."""
        return f"02:00:00:00:{self.number:02x}:{index:02x}"


class Lan(Site):
    """Site N is 10.77.N.0/24. The creator of the lab is on its bridge, as the default gateway."""

    max_hosts = 100
    prefix_length = 24

    def __init__(self, directory: Path, number: int, text: str, moved: Iterable[str]) -> None:
        super().__init__(directory, number, text, moved)
        self.router = self.internet
        self.bridge = f"lab{number}"
        self.gateway = f"10.77.{number}.254"
        self.name_server = self.gateway
        self.test_address = self.gateway

    def create(self) -> None:
        # Without an address of its own, a bridge changes its address with its ports.
        self.router.configure(f"ip link add {self.bridge} up address 02:00:00:00:00:fe type bridge")
        self.configure_router()

    def remove(self) -> None:
        if self.router.find_pid():
            self.router.configure(f"ip link del {self.bridge} 2>/dev/null || true")

    def configure_router(self) -> None:
        self.router.configure(f"ip addr replace {self.gateway}/24 dev {self.bridge}")

    def address(self, host: str) -> str:
        return f"10.77.{self.number}.{1 + self._position(host)}"

    def port(self, host: str) -> str:
        return f"{self.bridge}h{1 + self.hosts.index(host)}"


class InternetSite(Site):
    """Site N has the uplink 198.51.100.16N/28, and 203.0.113.16N/28 and 2001:db8:N::/64 for hosts.

    A large site has 198.18.2N.0/23. Its hosts have only the router as a neighbour, because all
    network namespaces share the kernel's ARP table, which by default has 1,024 entries.
    """

    bridge = "lan"
    name_server = "192.0.2.53"
    test_address = "198.51.100.2"

    def __init__(self, directory: Path, number: int, text: str, moved: Iterable[str]) -> None:
        super().__init__(directory, number, text, moved)
        self.router = Machine(directory / f"{self.hosts[0]}-router")
        # The internet's end of the uplink.
        self.uplink = f"site{number}"
        self.uplink_gateway = f"198.51.100.{16 * number + 1}"

        if self.kind == "large":
            self.max_hosts = 250
            self.public = ipaddress.ip_network(f"198.18.{2 * number}.0/23")
        else:
            self.max_hosts = 6
            self.public = ipaddress.ip_network(f"203.0.113.{16 * number}/28")

        private = PRIVATE_PREFIXES.get(self.kind)
        self.network = ipaddress.ip_network(f"{private}.0/24") if private else self.public
        self.gateway = str(self.network[1])
        self.prefix_length = self.network.prefixlen

    def address(self, host: str) -> str:
        return str(self.network[2 + self._position(host)])

    def public_address(self, host: str) -> str:
        if self.masquerades:
            return self._wan_address()
        return str(self.public[2 + self._position(host)])

    def port(self, host: str) -> str:
        return f"port{self.hosts.index(host)}"

    def create(self) -> None:
        self.router.create_namespaces()
        _enable_routing(self.router)

        if "far" in self.options:
            start_relay(self.internet, self.uplink, "wan", f"--delay={FAR_MILLISECONDS}")
        else:
            self.internet.configure(f"ip link add {self.uplink} type veth peer name wan")

        mtu = 1400 if "mtu1400" in self.options else 1500
        self.internet.configure(f"""
            ip link set wan netns {self.router.pid}
            ip link set {self.uplink} mtu {mtu} up
            ip addr add {self.uplink_gateway}/28 dev {self.uplink}
            ip addr add fe80::1/64 dev {self.uplink} nodad
            ip route add {self.public} via {self._wan_address()}
            ip route add 2001:db8:{self.number}::/64 via fe80::2 dev {self.uplink}
        """)
        self.internet.configure("nft -f -", self._uplink_rules(self.uplink))

        self.router.configure(f"""
            ip link set wan mtu {mtu} up
            ip addr add fe80::2/64 dev wan nodad
            ip route add default via fe80::1 dev wan
            ip link add lan type bridge
            ip link set lan address {self._mac_address(1)} up
            ip addr add {self.gateway}/{self.prefix_length} dev lan
            ip addr add 2001:db8:{self.number}::1/64 dev lan nodad
        """)
        if self.kind == "large":
            for device in ("all", "lan"):
                self.router.set_sysctls({f"net.ipv4.conf.{device}.send_redirects": 0})
        self.configure_router()

    def remove(self) -> None:
        self.router.remove_namespaces()

    def configure_router(self) -> None:
        self.router.configure(f"""
            ip -4 addr flush dev wan
            ip addr add {self._wan_address()}/28 dev wan
            ip route add default via {self.uplink_gateway}
        """)
        rules = self._uplink_rules("wan") + self._router_rules()
        self.router.configure("nft -f -", f"flush ruleset\n{rules}")

    def connect(self, host: Machine) -> None:
        flush = f"route flush proto {self._route_protocol(host.name)}"
        self.router.configure(f"ip -4 {flush}; ip -6 {flush}")
        super().connect(host)

    def disconnect(self, host: str) -> None:
        super().disconnect(host)
        # With these routes, the router reports no error by ICMP.
        self.router.configure(f"""
            ip route replace blackhole {self.address(host)} proto {self._route_protocol(host)}
            ip route replace blackhole {self.address6(host)} proto {self._route_protocol(host)}
        """)

    def _route_protocol(self, host: str) -> int:
        """Returns the number that marks the routes of `disconnect`."""
        return 255 - self.hosts.index(host)

    def _wan_address(self) -> str:
        offset = 3 if self.router.name in self.moved else 2
        return f"198.51.100.{16 * self.number + offset}"

    def _uplink_rules(self, link: str) -> str:
        """Returns the rules for either end of the uplink."""
        incoming = []
        if "nofrag" in self.options:
            incoming.append(f"iifname {link} ip frag-off & 0x3fff != 0 drop")
        if "noudp" in self.options:
            incoming.append(f"iifname {link} meta l4proto udp drop")

        outgoing = []
        if "mtu1400" in self.options:
            outgoing.append("icmp type destination-unreachable icmp code frag-needed drop")
            outgoing.append("icmpv6 type packet-too-big drop")

        return table(f"inet {link}", chain("prerouting", incoming, -450), chain("output", outgoing))

    def _router_rules(self) -> str:
        dnat = []
        snat = []
        switched = []
        if self.kind == "cloud":
            for host in self.hosts:
                private = self.address(host)
                public = self.public_address(host)
                dnat.append(f"ip daddr {public} dnat ip to {private}")
                snat.append(f"ip saddr {private} oifname wan snat ip to {public}")
                snat.append(f"ip saddr {private} ct status dnat snat ip to {public}")

            # The bridge of a detour also forwards the packets to and from the router.
            fields = ("saddr", "daddr")
            switched += [f"ether {field} {self._mac_address(1)} accept" for field in fields]
            switched += [f"ip {field} != {self.network} drop" for field in fields]

        unsolicited = []
        if self.masquerades:
            ports = "fully-random" if self.kind == "symmetric" else ""
            snat.append(f"meta nfproto ipv4 oifname wan masquerade {ports}")
            unsolicited.append("iifname wan ct state new,invalid drop")

        forwarded = list(unsolicited)
        if "clamp" in self.options:
            forwarded.append("tcp flags syn tcp option maxseg size set rt mtu")

        routing = table(
            "inet router",
            chain("prerouting", dnat, -100, "nat"),
            chain("postrouting", snat, 100, "nat"),
            chain("input", unsolicited),
            chain("forward", forwarded),
        )
        return routing + table("bridge router", chain("forward", switched))


def parse_site(directory: Path, number: int, text: str, moved: Iterable[str] = ()) -> Site:
    """Returns the site of a text in the form HOST[,HOST]=KIND[+OPTION]..."""
    site_type = Lan if text.endswith("=lan") else InternetSite
    site = site_type(directory, number, text, moved)

    valid_options = () if site.kind == "lan" else OPTIONS
    if site.kind not in KINDS or any(option not in valid_options for option in site.options):
        raise LabError(f"invalid site {text}; see `e2e/hosts list`")
    if len(site.hosts) > site.max_hosts:
        raise LabError(f"a site of the kind {site.kind} has at most {site.max_hosts} hosts")
    return site


def parse_topology(directory: Path, topology: str, first_number: int) -> list[Site]:
    """Returns the sites of a list of sites and named topologies, which spaces separate."""
    texts = [text for word in topology.split() for text in TOPOLOGIES.get(word, word).split()]
    if not 0 < len(texts) <= MAX_SITES:
        raise LabError(f"expected 1 to {MAX_SITES} sites")

    sites = [parse_site(directory, *numbered) for numbered in enumerate(texts, first_number)]
    names = ["internet", "shared", *(host for site in sites for host in site.hosts)]
    if len(set(names)) < len(names):
        raise LabError("each host needs a name of its own, other than `internet` and `shared`")
    if len(sites) > 1 and any(site.kind == "lan" for site in sites):
        raise LabError("a site of the kind lan must be the only site")
    return sites


def create_internet(internet: Machine) -> None:
    """Starts the machine that connects the routers."""
    internet.create_namespaces()
    _enable_routing(internet)
    # Source address of ICMPv6 errors.
    internet.configure("ip addr add 2001:db8::1/128 dev lo")


def start_relay(machine: Machine, near: str, far: str, *flags: str) -> None:
    """Creates two connected devices with programs/relay.py. The daemon has the name `near`."""
    earlier = len(machine.log(near))
    machine.spawn(near, *python_program("relay"), near, far, *flags)
    wait_until(
        lambda: "ready" in machine.log(near)[earlier:],
        "the relay has created its devices",
        interval=0.05,
        details=lambda: machine.log(near),
    )


def table(name: str, *chains: str) -> str:
    """Returns a table in the syntax of nft. `name` begins with the family."""
    return "\n".join([f"table {name} {{", *chains, "}\n"])


def chain(hook: str, rules: Iterable[str], priority: int = 0, kind: str = "filter") -> str:
    """Returns a base chain that is named after its hook."""
    header = f"chain {hook} {{ type {kind} hook {hook} priority {priority};"
    return "\n".join([header, *rules, "}"])


def _enable_routing(machine: Machine) -> None:
    machine.set_sysctls(
        {
            "net.ipv4.ip_forward": 1,
            "net.ipv6.conf.all.forwarding": 1,
            "net.ipv4.conf.all.rp_filter": 0,
            "net.ipv4.conf.default.rp_filter": 0,
            "net.bridge.bridge-nf-call-iptables": 0,
            "net.bridge.bridge-nf-call-ip6tables": 0,
        }
    )
