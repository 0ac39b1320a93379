"""A DHCP server that is silent, or that changes an address."""
from lan import cluster, segments, support as s

own = True


def silent(t):
    """Users of other plugins get only a timeout, and look for the cause in their configuration.

    https://github.com/containernetworking/plugins/issues/751 and https://github.com/containers/netavark/issues/690
    """
    with cluster.shared(t) as c, segments.private(t) as lan:
        lan.plug(c.first)
        s.define(t, s.macvlan(lan))
        for name in 'web', 'deleted':
            s.create(t, s.PODS, s.pod(name, s.on(c.first)))
        for name in 'web', 'deleted':
            s.want_waiting(t, name, 'DHCP')
        s.want_explained(t, 'web', 'DHCP', lan.parent, '(?i)wi-?fi|wireless')
        s.delete(t, 'deleted')
        t.want(not s.has_started(t, 'web'), 'the pod has started without a lease')

        lan.start_dhcp()
        link = s.interface(t, s.started(t, 'web'))
        s.want_served(t, 'web', link.address)


def new_reservation(t):
    """The usual way to a fixed address: look the pod up in the router, and reserve another one. The router refuses the next renewal."""
    with cluster.shared(t) as c, segments.private(t) as lan:
        lan.plug(c.first)
        lan.start_dhcp()
        s.define(t, s.macvlan(lan))
        s.create(t, s.PODS, s.pod('web', s.on(c.first)))
        link = s.interface(t, s.started(t, 'web'))

        reserved = lan.address(10)
        lan.stop_dhcp()
        lan.start_dhcp({link.mac: reserved})
        is_served = t.until(lambda: s.served(reserved) == 'web', s.RETRY_SECONDS)
        t.want(is_served, f'the pod does not answer at its new address after {lan.messages(link.mac)[-6:]}')

        after = s.interface(t, 'web')
        s.want_same(t, link._replace(address=reserved), after, 'with the reservation')
        s.want_reported(t, 'web', after)


def trials():
    yield 'silent', 'without an answer, a pod waits with a warning, `why` names the likely causes, and it starts when the server does', silent
    yield 'new-reservation', 'after a DHCPNAK, a pod gives its address up, and gets and reports the new one (RFC 2131)', new_reservation
