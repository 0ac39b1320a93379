"""Fixed addresses, in the forms that the documentation of Multus and of the CNI plugins has."""
import subprocess

from lan import cluster, support as s
from operations import hosts

own = True


def attach(t, c, config, networks, name, address, mac=None):
    """Starts a pod, and checks its interface."""
    s.define(t, config)
    s.create(t, s.PODS, s.pod('web', s.on(c.first), networks))
    link = s.interface(t, s.started(t, 'web'))
    t.want((link.name, link.address, link.prefix_length) == (name, address, 24) and mac in (None, link.mac), link)
    t.want(not c.lan.messages(link.mac), f'it uses DHCP: {c.lan.messages(link.mac)}')

    s.want_reported(t, 'web', link)
    s.want_served(t, 'web', address)
    s.want_host_connected(t, c.first, 'web', address)


def in_definition(t):
    with cluster.shared(t) as c:
        address = c.lan.address(201)
        # Without `master`, the parent is the interface of the default route: https://github.com/containernetworking/plugins/issues/432
        config = {'cniVersion': '0.3.1', 'type': 'macvlan', 'ipam': {**s.STATIC, 'addresses': [{'address': address + '/24'}]}}
        attach(t, c, config, f'{t.ns}/home@lan0', 'lan0', address)


def in_annotation(t):
    with cluster.shared(t) as c:
        address = c.lan.address(202)
        mac = '02:4c:41:4e:00:02'
        networks = {'name': 'home', 'interface': 'eth1', 'ips': [address + '/24'], 'mac': mac.upper()}
        attach(t, c, s.macvlan(c.lan, s.STATIC, capabilities={'ips': True, 'mac': True}), networks, 'eth1', address, mac)


def plugin_list(t):
    with cluster.shared(t) as c:
        address = c.lan.address(203)
        mac = '02:4c:41:4e:00:03'
        routes = [{'dst': '0.0.0.0/0', 'gw': c.lan.router}, {'dst': '198.51.100.0/24', 'gw': c.lan.router}]
        plugins = [
            {'type': 'macvlan', 'master': 'eth0', 'mode': 'bridge', 'capabilities': {'ips': True}, 'ipam': {**s.STATIC, 'routes': routes}},
            {'type': 'tuning', 'capabilities': {'mac': True}},
        ]
        networks = {'name': 'home', 'ips': [address + '/24'], 'mac': mac}
        attach(t, c, {'cniVersion': '0.3.1', 'plugins': plugins}, networks, 'net1', address, mac)

        default = s.shell(t, 'web', 'ip route get 203.0.113.1')
        t.want('dev eth0' in default, f'the default route is {default}')
        other = s.shell(t, 'web', 'ip route get 198.51.100.1')
        t.want(f'via {c.lan.router} dev net1' in other or 'route' in s.warnings(t, 'web'), f'no warning, and the route is {other}')


def announced(t):
    """https://github.com/moby/moby/issues/30238 and https://github.com/containers/netavark/issues/1114"""
    with cluster.shared(t) as c:
        address = c.lan.address(204)
        mac = '02:4c:41:4e:00:04'
        # The entry of a former holder. The kernel does not expire it, and checks it only when something is sent there.
        hosts.sh(f'ip neigh replace {address} lladdr 02:4c:41:4e:ff:ff dev {c.lan.bridge} nud stale extern_learn')

        s.define(t, s.macvlan(c.lan, s.STATIC))
        s.create(t, s.PODS, s.pod('web', s.on(c.first), {'name': 'home', 'ips': [address + '/24'], 'mac': mac}))
        s.started(t, 'web')

        def entry():
            return subprocess.run(['ip', 'neigh', 'show', address], capture_output=True, text=True, check=True).stdout

        t.want(t.until(lambda: mac in entry(), 10), f'the router still has {entry()}')


def duplicate_ipv6(t):
    with cluster.shared(t) as c:
        hosts.sh(f'ip addr add fd00:1a::5/64 dev {c.lan.bridge} nodad')
        c.first.run('ip addr add fd00:1a::1/64 dev eth0 nodad')
        s.define(t, s.macvlan(c.lan, s.STATIC))
        s.create(t, s.PODS, s.pod('web', s.on(c.first), {'name': 'home', 'ips': ['fd00:1a::5/64']}))
        s.want_waiting(t, 'web', 'fd00:1a::5.* is in use by another host')
        t.want('fd00:1a::5' not in c.first.run('ip -6 route'), 'the node routes the address to the pod')

        hosts.sh(f'ip addr del fd00:1a::5/64 dev {c.lan.bridge}')
        seen = s.shell(t, s.started(t, 'web'), 'grep fd00:1a::5 /tmp/start')
        t.want('tentative' not in seen, seen)
        c.first.run('ip addr del fd00:1a::1/64 dev eth0')


def trials():
    yield 'duplicate-ipv6', 'a pod waits, with an event, until no other host has its IPv6 address', duplicate_ipv6
    yield 'in-definition', 'a pod gets the address of its definition, on the interface that NAMESPACE/NAME@INTERFACE names', in_definition
    yield 'in-annotation', 'a pod gets the `ips`, `mac` and `interface` of its annotation', in_annotation
    yield 'plugin-list', 'a list of `macvlan` and `tuning` works, which older plugins need for `mac`; the default route stays', plugin_list
    yield 'announced', 'a new pod announces its address with ARP, so that the router forgets the former MAC address', announced
