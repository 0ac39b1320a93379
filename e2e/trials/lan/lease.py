"""Pods that get their addresses from the router of their hosts."""
from lan import cluster, support as s
from status import support as objects

own = True
MDNS = '224.0.0.251'
DEFINITION = '''
apiVersion: "k8s.cni.cncf.io/v1"
kind: NetworkAttachmentDefinition
metadata:
  name: home
spec:
  config: '{
      "cniVersion": "0.3.1",
      "name": "home",
      "type": "macvlan",
      "master": "eth0",
      "mode": "bridge",
      "ipam": {"type": "dhcp"}
    }'
'''


def first(t):
    with cluster.shared(t) as c:
        # Nothing else has to be installed or started: https://github.com/k8snetworkplumbingwg/multus-cni/issues/1031
        t.apply(DEFINITION)
        listed = t.kubectl('get', 'net-attach-def')
        t.want('home' in listed[1], listed)

        s.create(t, s.PODS, s.pod('web', s.on(c.first)))
        link = s.interface(t, s.started(t, 'web'))
        messages = c.lan.messages(link.mac)
        t.want(link.name == 'net1' and link.prefix_length == 24 and f'ACK {link.address}' in messages, f'{link} after {messages}')
        t.want(int(link.mac[:2], 16) & 3 == 2, f'{link.mac} is not a locally administered unicast address')
        s.want_reported(t, 'web', link)
        s.want_served(t, 'web', link.address)

        # https://github.com/moby/libnetwork/issues/1915
        s.want_host_connected(t, c.first, 'web', link.address)

        s.delete(t, 'web')
        s.want_removed(t, c.lan, link, c.first)


def discovery(t):
    with cluster.shared(t) as c:
        s.define(t, s.macvlan(c.lan))
        s.create(t, s.PODS, s.pod('web', s.on(c.first), script=f'probe receive 6666 & exec probe join 5353 {MDNS} net1'))
        s.started(t, 'web')

        for destination, port in ('255.255.255.255', 6666), (c.lan.address(255), 6666), (MDNS, 5353):
            def is_received():
                c.lan.send(destination, port, 'to ' + destination)
                return f'{c.lan.router}: to {destination}' in log(t)

            t.want(t.until(is_received, 20, 0.5), f'nothing arrives for {destination}; the log: {log(t)}')


def log(t):
    return t.kubectl('logs', 'web')[1]


def reservation(t):
    with cluster.shared(t) as c:
        s.define(t, s.macvlan(c.lan))
        for attempt in 'first', 'second':
            # The server must see this MAC address: https://github.com/containernetworking/plugins/issues/450
            # The previous pod must not block it: https://github.com/containers/netavark/issues/1308
            s.create(t, s.PODS, s.pod(attempt, s.on(c.first), {'name': 'home', 'mac': cluster.RESERVED_MAC}))
            link = s.interface(t, s.started(t, attempt))
            t.want((link.mac, link.address) == (cluster.RESERVED_MAC, c.lan.address(cluster.RESERVED_NUMBER)), f'the {attempt} pod has {link}')
            s.want_served(t, attempt, link.address)
            s.delete(t, attempt)


def stateful_set(t):
    with cluster.shared(t) as c:
        s.define(t, s.macvlan(c.lan))
        spec = {**s.deployment('web', s.on(c.first))['spec'], 'replicas': 2, 'podManagementPolicy': 'Parallel'}
        s.create(t, '/apis/apps/v1/namespaces/NS/statefulsets', objects.manifest('apps/v1', 'StatefulSet', 'web', spec))
        t.running('web-0', s.RETRY_SECONDS)
        t.running('web-1', s.RETRY_SECONDS)
        one = s.interface(t, 'web-0')
        other = s.interface(t, 'web-1')
        t.want(one.mac != other.mac and one.address != other.address, f'{one} and {other}')

        # https://github.com/podman-container-tools/podman/issues/15164
        s.delete(t, 'web-1')
        t.running('web-1', s.RETRY_SECONDS)
        s.want_same(t, other, s.interface(t, 'web-1'), 'in the replacement')

        answer = s.shell(t, 'web-0', s.fetch_script(other.address))
        t.want(answer == 'web-1', f'web-0 gets {answer!r} from {other.address}')


def trials():
    yield 'first', 'a pod starts with a lease on net1; the LAN and its host reach it, it reaches its host, and it leaves nothing behind', first
    yield 'discovery', 'a pod receives the broadcasts and the mDNS of the LAN', discovery
    yield 'reservation', 'a pod with `mac` gets the address that the router has reserved for it, and so does its successor', reservation
    yield 'stateful-set', 'each pod of a StatefulSet keeps a MAC and an address of its own, and they reach each other', stateful_set
