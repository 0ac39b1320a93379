"""A parent interface that is missing, down, or created again."""
from lan import cluster, segments, support as s

own = True


def missing(t):
    """Multus says only `Link not found`: https://github.com/k8snetworkplumbingwg/multus-cni/issues/424"""
    with cluster.shared(t, both_hosts=True) as c, segments.private(t) as lan:
        lan.start_dhcp()
        s.define(t, s.macvlan(lan))
        first = {'matchExpressions': [{'key': 'kubernetes.io/hostname', 'operator': 'In', 'values': [c.first.name]}]}
        affinity = {'nodeAffinity': {'preferredDuringSchedulingIgnoredDuringExecution': [{'weight': 100, 'preference': first}]}}
        s.create(t, s.PODS, s.pod('web', {}, affinity=affinity))
        s.want_waiting(t, 'web', '.')
        s.want_explained(t, 'web', lan.parent)

        lan.plug(c.second)
        link = s.interface(t, s.started(t, 'web', c.second))
        s.want_served(t, 'web', link.address)


def down(t):
    """https://github.com/containernetworking/plugins/issues/439, and for the second pod https://github.com/moby/moby/issues/49593"""
    with cluster.shared(t) as c, segments.private(t) as lan:
        lan.plug(c.first)
        lan.start_dhcp()
        s.define(t, s.macvlan(lan))
        s.define(t, s.macvlan(lan, s.STATIC), 'fixed')
        s.create(t, s.PODS, s.pod('web', s.on(c.first)))
        link = s.interface(t, s.started(t, 'web'))

        c.first.run(f'ip link set {lan.parent} down')
        s.create(t, s.PODS, s.pod('late', s.on(c.first), {'name': 'fixed', 'ips': [lan.address(201) + '/24']}))
        t.want(t.until(lambda: s.has_started(t, 'late') or s.warnings(t, 'late'), 60), 'a new pod neither starts nor has a warning')
        start = len(lan.messages(link.mac))
        c.first.run(f'ip link set {lan.parent} up')

        s.want_served(t, 'web', link.address, s.RETRY_SECONDS)
        s.want_served(t, 'late', lan.address(201), s.RETRY_SECONDS)
        is_renewed = t.until(lambda: f'ACK {link.address}' in lan.messages(link.mac)[start:], 120)
        t.want(is_renewed, f'the lease is not renewed: {lan.messages(link.mac)[-6:]}')


def recreated(t):
    """That happens to a bond, a VLAN or a USB adapter, and the kernel then deletes the link of the pod.

    https://github.com/k8snetworkplumbingwg/multus-cni/issues/1008 and https://github.com/k8snetworkplumbingwg/multus-cni/issues/711
    """
    with cluster.shared(t) as c, segments.private(t) as lan:
        lan.plug(c.first)
        lan.start_dhcp()
        s.define(t, s.macvlan(lan))
        s.create(t, s.DEPLOYMENTS, s.deployment('web', s.on(c.first)))
        link = s.interface(t, s.started(t, 'web'))

        lan.unplug(c.first)
        lan.plug(c.first)

        # The pod may be restarted or replaced for that.
        name = t.until(lambda: s.served(link.address), s.RETRY_SECONDS)
        t.want(name, f'nothing answers at {link.address}')
        s.want_same(t, link, s.interface(t, name), 'with the new parent')


def trials():
    yield 'missing', 'a pod waits for a node that has the parent interface, and `why` names that interface', missing
    yield 'down', 'when the parent is up again, pods answer and renew their leases, also one that was created meanwhile', down
    yield 'recreated', 'when the parent is deleted and created again, a pod gets its MAC and address back', recreated
