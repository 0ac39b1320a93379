"""The DHCP daemon of the CNI plugins forgets its leases when it restarts, and they expire.

https://github.com/containernetworking/plugins/issues/235 and https://github.com/containernetworking/plugins/issues/767
"""
from lan import cluster, support as s

expected = ('a pod keeps its link and its lease while its agent is stopped or killed, and the next agent renews the lease; '
            'a pod that was deleted meanwhile loses its link')
own = True


def check(t):
    with cluster.shared(t, both_hosts=True) as c:
        s.define(t, s.macvlan(c.lan))
        for name in 'web', 'deleted':
            s.create(t, s.PODS, s.pod(name, s.on(c.second)))
        link = s.interface(t, s.started(t, 'web'))
        deleted = s.interface(t, s.started(t, 'deleted'))
        s.want_served(t, 'web', link.address)
        start = len(c.lan.messages(link.mac))

        stop_agent(t, c, link, 'TERM')
        start_agent(t, c, link, renewals=1)

        stop_agent(t, c, link, 'KILL')
        t.api('DELETE', s.PODS + '/deleted?gracePeriodSeconds=0')
        # The first one may only confirm the saved lease.
        start_agent(t, c, link, renewals=2)

        messages = c.lan.messages(link.mac)[start:]
        t.want(set(messages) == {f'REQUEST {link.address}', f'ACK {link.address}'}, f'the lease was not only renewed: {messages}')
        after = s.interface(t, 'web')
        t.want(after == link, f'{link} has become {after}')
        restarts = t.pod('web')['status']['containerStatuses'][0]['restartCount']
        t.want(restarts == 0, f'the container was restarted {restarts} times')
        s.want_reported(t, 'web', link)
        s.want_host_connected(t, c.second, 'web', link.address)
        s.want_removed(t, c.lan, deleted, c.second)


def stop_agent(t, c, link, signal):
    c.second.stop('agent', signal)
    s.want_served(t, 'web', link.address, seconds=3)
    s.want_reached_from(t, c.second, 'web', link.address)


def start_agent(t, c, link, renewals):
    """Starts the agent, and waits for renewals. The pod must answer all the time."""
    def acknowledged():
        return c.lan.messages(link.mac).count(f'ACK {link.address}')

    def is_renewed():
        t.want(t.until(lambda: s.served(link.address) == 'web', 3), 'the pod does not answer after the start of the agent')
        return acknowledged() >= before + renewals

    before = acknowledged()
    c.second.start('agent')
    t.want(t.until(is_renewed, s.RETRY_SECONDS, 0.5), f'the lease is not renewed: {c.lan.messages(link.mac)[-6:]}')
