"""The address follows a pod to another node, and never exists twice. A kernel refuses a second link with one MAC only on its own host."""
import time

from lan import cluster, support as s
from replicas.support import pods

own = True


def start_on_second(t, c, **spec):
    """Runs a Deployment with a lease on the second host, allows it the first one too, and returns its pod and interface."""
    s.define(t, s.macvlan(c.lan))
    s.create(t, s.DEPLOYMENTS, s.deployment('web', s.allow(t, c.second), **spec))
    name = s.started(t, 'web', c.second)
    s.allow(t, c.first)
    return name, s.interface(t, name)


def evicted(t):
    """A new MAC address or client identifier would get another lease: https://github.com/containers/netavark/pull/1130"""
    with cluster.shared(t, both_hosts=True) as c:
        # The server ignores SIGTERM, so the ReplicaSet creates the next pod 8 seconds before this one ends.
        old, link = start_on_second(t, c, terminationGracePeriodSeconds=8)
        s.allow(t, c.second, False)
        with s.never_twice(t, c.lan, link.address):
            s.delete(t, old)
            new = s.started(t, 'web', c.first)

        s.want_same(t, link, s.interface(t, new), 'after the move')
        s.want_reported(t, new, link)
        s.want_served(t, new, link.address)
        holders = c.lan.holders(link.address, 1)
        t.want(holders == [c.first.name], f'{holders} answer ARP')
        for host in c.first, c.second:
            s.want_host_connected(t, host, new, link.address)


def rolling_update(t):
    """With Multus, the new pod runs beside the old one, or fails with `address already in use` on the same node."""
    with cluster.shared(t, both_hosts=True) as c:
        old, link = start_on_second(t, c, terminationGracePeriodSeconds=3)

        def is_decided():
            others = [it['metadata']['name'] for it in pods(t, 'web') if it['metadata']['name'] != old]
            return any(s.has_started(t, name) or s.warnings(t, name) for name in others)

        with s.never_twice(t, c.lan, link.address):
            t.api('PATCH', s.DEPLOYMENTS + '/web', {'spec': {'template': {'spec': {'nodeSelector': s.on(c.first)}}}}, s.MERGE)
            t.want(t.until(is_decided, 60), 'the new pod neither starts nor has a warning')

            # If the rollout waits, this must let it finish.
            t.api('PATCH', s.DEPLOYMENTS + '/web', {'spec': {'strategy': {'type': 'Recreate', 'rollingUpdate': None}}}, s.MERGE)
            new = s.started(t, 'web', c.first)
            t.want(t.until(lambda: len(pods(t, 'web')) == 1, 30), 'the old pod stays')

        s.want_same(t, link, s.interface(t, new), 'after the update')
        s.want_served(t, new, link.address)


def same_address(t):
    """https://github.com/k8snetworkplumbingwg/multus-cni/issues/529"""
    with cluster.shared(t, both_hosts=True) as c:
        address = c.lan.address(211)
        s.define(t, s.macvlan(c.lan, {**s.STATIC, 'addresses': [{'address': address + '/24'}]}))
        s.create(t, s.PODS, s.pod('one', s.on(c.second)))
        s.started(t, 'one')

        with s.never_twice(t, c.lan, address):
            s.create(t, s.PODS, s.pod('other', s.on(c.first)))
            s.want_waiting(t, 'other', f'(?i){address}|address')
            s.want_served(t, 'one', address)

            s.delete(t, 'one')
            s.started(t, 'other')
        s.want_served(t, 'other', address)


def silent_node(t):
    with cluster.shared(t, both_hosts=True) as c:
        s.create(t, s.DEPLOYMENTS, s.deployment('plain', s.allow(t, c.second), networks=None))
        s.started(t, 'plain', c.second)
        name, link = start_on_second(t, c)

        with s.never_twice(t, c.lan, link.address):
            c.second.stop('agent', 'KILL')
            s.started(t, 'plain', c.first)
            # A replacement of the other pod was created at the same time, if at all, and would only need a lease.
            time.sleep(5)
            t.want(not s.running(t, 'web', c.first), 'the pod has a replacement')
            s.want_served(t, name, link.address)

            c.repair_second()
            s.want_same(t, link, s.interface(t, name), 'after the return of the agent')


def trials():
    yield 'evicted', 'the replacement of a pod gets its MAC and address on another node, but only when the pod has ended', evicted
    yield 'rolling-update', 'a rolling update to another node does not double the address; it finishes, or says why it waits', rolling_update
    yield 'same-address', 'of two pods with one fixed address, the second waits with a warning until the first is gone', same_address
    yield 'silent-node', 'a pod whose node is NotReady may still be on the LAN, so it gets no replacement as stateless pods do', silent_node
