"""After a power cut, pods have started without their second interface, although their annotations still listed it.

https://github.com/k8snetworkplumbingwg/multus-cni/issues/535 and https://github.com/containerd/containerd/issues/9053
"""
from lan import cluster, support as s

expected = 'after a power cut, the pods of a host start with their former MACs and addresses, and leases are renewed'
own = True


def check(t):
    with cluster.shared(t, both_hosts=True) as c:
        s.define(t, s.macvlan(c.lan))
        s.define(t, s.macvlan(c.lan, s.STATIC), 'fixed')
        networks = {'leased': 'home', 'fixed': {'name': 'fixed', 'ips': [c.lan.address(221) + '/24']}}
        for name, network in networks.items():
            s.create(t, s.PODS, s.pod(name, s.on(c.second), network))
        links = {name: s.interface(t, s.started(t, name)) for name in networks}

        c.second.power_off()
        c.repair_second()

        for name, link in links.items():
            s.want_served(t, name, link.address, s.RETRY_SECONDS)
            s.want_same(t, link, s.interface(t, name), 'after the reboot')
            s.want_host_connected(t, c.second, name, link.address)

        leased = links['leased']
        start = len(c.lan.messages(leased.mac))
        is_renewed = t.until(lambda: f'ACK {leased.address}' in c.lan.messages(leased.mac)[start:], s.RETRY_SECONDS)
        t.want(is_renewed, f'the lease is not renewed: {c.lan.messages(leased.mac)[-6:]}')
