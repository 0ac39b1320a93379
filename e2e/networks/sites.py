"""Sites of a lab: a router with its uplink and its hosts."""
import ipaddress, json, os

from machines import DIR, SELF, configure, fail, init_pid, power_on, read, start, write

TOPOLOGIES = {
    'public': 'a=public b=public c=public',
    'segment': 'a,outsider=public b=public',
    'cloud': 'a=cloud b=cloud c=public',
    'vpc': 'a,b,c=cloud',
    'homes': 'a=public b=home c=home d=symmetric',
    'pppoe': 'a=public b=public+mtu1400+clamp+nofrag c=public+mtu1400',
    'ipv6': 'a=public+v6 b=ipv6 c=public',
    'anywhere': 'a=public+v6 b=cloud c=home+mtu1400+clamp d=symmetric e=ipv6 outsider=public+v6',
}
KINDS = {
    'public': 'public IPv4 address on the interface',
    'large': 'the same for up to 250 hosts, which reach each other through the router',
    'ipv6': 'public IPv6 address, no IPv4',
    'cloud': '172.31.0.0/24 behind 1:1 NAT; the network drops packets with addresses that it did not assign',
    'home': '192.168.1.0/24 behind NAT that keeps source ports; accepts only responses',
    'symmetric': 'the same, with a random source port for each destination',
}
OPTIONS = {
    'v6': 'also a public IPv6 address; behind NAT routers, it accepts only responses',
    'mtu1400': 'the uplink has MTU 1400, and nobody reports that by ICMP',
    'clamp': 'the router lowers the MSS of TCP to fit the uplink, as most PPPoE routers do',
    'nofrag': 'the uplink drops IPv4 fragments',
    'noudp': 'the uplink drops UDP',
    'far': 'the uplink adds 75 ms in each direction (in user space: not for measuring throughput)',
}
PRIVATE = {'cloud': '172.31.0', 'home': '192.168.1', 'symmetric': '192.168.1'}
MAX_SITES, MAX_HOSTS_PER_SITE, MAX_HOSTS_PER_LARGE_SITE = 15, 6, 250


class Site:
    """Site N has the uplink 198.51.100.16N/28, and the public networks 203.0.113.16N/28 and 2001:db8:N::/64.

    A large site has 198.18.2N.0/23. Its hosts have only the router as a neighbour, because all network namespaces share
    the kernel's ARP table, which by default has 1,024 entries.
    """

    def __init__(self, number, text, moved=()):
        hosts, _, kind = text.partition('=')
        self.number, self.text, self.moved, self.hosts = number, text, list(moved), hosts.split(',')
        self.kind, *self.options = kind.split('+')
        self.is_large = self.kind == 'large'
        self.max_hosts = MAX_HOSTS_PER_LARGE_SITE if self.is_large else MAX_HOSTS_PER_SITE
        if self.kind not in KINDS or set(self.options) - set(OPTIONS) or len(self.hosts) > self.max_hosts:
            fail(f'invalid site {text}; see `lab list`')
        self.router, self.base, self.link = f'{self.hosts[0]}-router', 16 * number, f'site{number}'
        self.v4, self.v6 = self.kind != 'ipv6', self.kind == 'ipv6' or 'v6' in self.options
        self.masquerades = self.kind in ('home', 'symmetric')
        private = PRIVATE.get(self.kind)
        self.public = ipaddress.ip_network(f'198.18.{2 * number}.0/23' if self.is_large else f'203.0.113.{self.base}/28')
        self.gateway, self.prefix = (f'{private}.1', 24) if private else (str(self.public[1]), self.public.prefixlen)

    def index(self, host):
        return 2 + self.hosts.index(host) + self.max_hosts * (host in self.moved)

    def wan_address(self):
        return f'198.51.100.{self.base + 2 + (self.router in self.moved)}'

    def address(self, host):
        return f'{PRIVATE[self.kind]}.{self.index(host)}' if self.kind in PRIVATE else self.public_address(host)

    def public_address(self, host):
        return self.wan_address() if self.masquerades else str(self.public[self.index(host)])

    def address6(self, host):
        return f'2001:db8:{self.number}::{self.index(host)}'

    def mac_address(self, index):
        """Returns an address that survives reboots, so that the ARP caches of neighbours stay valid."""
        return f'02:00:00:00:{self.number:02x}:{index:02x}'

    def create(self):
        power_on(self.router)
        enable_routing(self.router)
        if 'far' in self.options:
            start('internet', f'delay{self.number}', *SELF, '_delay', self.link, 'wan')
            configure('internet', 'for i in $(seq 300); do ip link show wan >/dev/null 2>&1 && break; sleep 0.1; done')
        else:
            configure('internet', f'ip link add {self.link} type veth peer name wan')
        mtu, n = 1400 if 'mtu1400' in self.options else 1500, self.number
        configure('internet', f'''ip link set wan netns {init_pid(self.router)}; ip link set {self.link} mtu {mtu} up
            ip addr add 198.51.100.{self.base + 1}/28 dev {self.link}; ip addr add fe80::1/64 dev {self.link} nodad
            ip route add {self.public} via {self.wan_address()}
            ip route add 2001:db8:{n}::/64 via fe80::2 dev {self.link}''')
        configure('internet', 'nft -f -', self.uplink_rules(self.link))
        configure(self.router, f'''ip link set wan mtu {mtu} up; ip link add lan type bridge
            ip link set lan address {self.mac_address(1)} up
            ip addr add fe80::2/64 dev wan nodad; ip route add default via fe80::1 dev wan
            ip addr add {self.gateway}/{self.prefix} dev lan; ip addr add 2001:db8:{n}::1/64 dev lan nodad''')
        if self.is_large:
            configure(self.router, 'sysctl -qw net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.lan.send_redirects=0')
        self.configure_router()
        for host in self.hosts:
            self.boot(host)

    def uplink_rules(self, link):
        """Returns the rules for either end of the uplink."""
        incoming, outgoing = [], []
        if 'nofrag' in self.options:
            incoming.append(f'iifname {link} ip frag-off & 0x3fff != 0 drop')
        if 'noudp' in self.options:
            incoming.append(f'iifname {link} meta l4proto udp drop')
        if 'mtu1400' in self.options:
            outgoing += ['icmp type destination-unreachable icmp code frag-needed drop', 'icmpv6 type packet-too-big drop']
        return f'''table inet {link} {{
            chain incoming {{ type filter hook prerouting priority -450; {lines(incoming)} }}
            chain outgoing {{ type filter hook output priority 0; {lines(outgoing)} }}
        }}\n'''

    def configure_router(self):
        configure(self.router, f'''ip -4 addr flush dev wan; ip addr add {self.wan_address()}/28 dev wan
            ip route add default via 198.51.100.{self.base + 1}''')
        dnat, snat, unsolicited, switched = [], [], [], []
        clamp = ['tcp flags syn tcp option maxseg size set rt mtu'] * ('clamp' in self.options)
        if self.kind == 'cloud':
            for host in self.hosts:
                dnat.append(f'ip daddr {self.public_address(host)} dnat ip to {self.address(host)}')
                snat.append(f'ip saddr {self.address(host)} oifname wan snat ip to {self.public_address(host)}')
                snat.append(f'ip saddr {self.address(host)} ct status dnat snat ip to {self.public_address(host)}')
            switched = [f'ip {field} != {PRIVATE["cloud"]}.0/24 drop' for field in ('saddr', 'daddr')]
        if self.masquerades:
            snat.append('meta nfproto ipv4 oifname wan masquerade' + ' fully-random' * (self.kind == 'symmetric'))
            unsolicited.append('iifname wan ct state new,invalid drop')
        configure(self.router, 'nft -f -', f'''flush ruleset\n{self.uplink_rules('wan')}
            table inet router {{
                chain prerouting {{ type nat hook prerouting priority -100; {lines(dnat)} }}
                chain postrouting {{ type nat hook postrouting priority 100; {lines(snat)} }}
                chain input {{ type filter hook input priority 0; {lines(unsolicited)} }}
                chain forward {{ type filter hook forward priority 0; {lines(unsolicited + clamp)} }}
            }}
            table bridge router {{
                chain forward {{ type filter hook forward priority 0; {lines(switched)} }}
            }}\n''')

    def port(self, host):
        return f'port{self.hosts.index(host)}'

    def route_protocol(self, host):
        """Returns the number that marks the routes of `disconnect`."""
        return 255 - self.hosts.index(host)

    def disconnect(self, host):
        """Drops all packets from and to a host until it boots. The router reports no error by ICMP."""
        protocol = self.route_protocol(host)
        # The port disappears some time after the host.
        configure(self.router, f'''ip link set {self.port(host)} nomaster 2>/dev/null || true
            ip route replace blackhole {self.address(host)} proto {protocol}
            ip route replace blackhole {self.address6(host)} proto {protocol}''')

    def boot(self, host):
        power_on(host)
        port = self.port(host)
        protocol = self.route_protocol(host)
        mac_address = self.mac_address(2 + self.hosts.index(host))
        configure(self.router, f'''ip link del {port} 2>/dev/null || true
            ip link add {port} type veth peer name eth0 address {mac_address} netns {init_pid(host)}
            ip link set {port} master lan up
            ip -4 route flush proto {protocol}; ip -6 route flush proto {protocol}''')
        configure(host, 'sysctl -qw net.ipv4.ip_forward=0 net.ipv4.conf.all.rp_filter=2; ip link set eth0 up')
        self.configure_host(host)

    def configure_host(self, host):
        configure(host, 'ip addr flush dev eth0 scope global')
        if self.v4:
            configure(host, f'''ip addr add {self.address(host)}/{32 if self.is_large else self.prefix} dev eth0
                ip route replace default via {self.gateway}{' dev eth0 onlink' * self.is_large}''')
        if self.v6:
            configure(host, f'''ip addr add {self.address6(host)}/64 dev eth0 nodad
                ip route replace default via 2001:db8:{self.number}::1''')


def lines(rules):
    return ''.join(f'{rule}; ' for rule in rules)


def enable_routing(machine):
    configure(machine, '''sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
        sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
        sysctl -eqw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0''')


def load_sites():
    if not os.path.exists(f'{DIR}/sites.json'):
        fail(f'no lab in {DIR}; create one with `lab up`')
    return [Site(*fields) for fields in json.loads(read(f'{DIR}/sites.json'))]


def save_sites(sites):
    write(f'{DIR}/sites.next', json.dumps([[site.number, site.text, site.moved] for site in sites]))
    os.rename(f'{DIR}/sites.next', f'{DIR}/sites.json')


def site_of(machine, sites):
    found = [site for site in sites if machine in site.hosts or machine == site.router]
    return found[0] if found else fail(f'{machine} does not exist; see `lab hosts`')
