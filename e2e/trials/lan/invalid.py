"""A pod whose interface cannot be created must not start without it."""
from lan import cluster, support as s

own = True


def definitions(t):
    with cluster.shared(t) as c:
        host_local = {'type': 'host-local', 'subnet': c.lan.address(0) + '/24'}
        # The name of each definition and its pod, its configuration, and what the warning must name.
        rows = [
            ('one', '{"type": "macvlan", "master": "eth0"', '(?i)json|pars|invalid|not valid'),
            ('two', '', '(?i)config'),
            ('three', s.macvlan(c.lan, type='bridge'), 'bridge'),
            ('four', s.macvlan(c.lan, type='ipvlan', mode='l2'), 'ipvlan'),
            ('five', s.macvlan(c.lan, host_local), 'host-local'),
            ('six', s.macvlan(c.lan, s.STATIC), '(?i)address|ips'),
            ('seven', s.macvlan(c.lan, {**s.STATIC, 'addresses': [{'address': '10.0.0.300/24'}]}), '(?i)address|10.0.0.300'),
            ('eight', s.macvlan(c.lan, mode='sideways'), 'mode|sideways'),
        ]
        for name, config, _ in rows:
            s.define(t, config, name)
            s.create(t, s.PODS, s.pod(name, s.on(c.first), name))
        for name, _, pattern in rows:
            s.want_waiting(t, name, pattern)

        # A correction is enough, and the other pods have then had as much time to start.
        t.api('PATCH', s.DEFINITIONS + '/one', s.definition('one', s.macvlan(c.lan)), s.MERGE)
        s.want_served(t, 'one', s.interface(t, s.started(t, 'one')).address)
        for name, _, pattern in rows[1:]:
            s.want_waiting(t, name, pattern)


def no_definition(t):
    """The message must name what was looked for: https://github.com/k8snetworkplumbingwg/multus-cni/issues/337"""
    with cluster.shared(t) as c:
        s.create(t, s.PODS, s.pod('web', s.on(c.first), 'garden'))
        s.want_waiting(t, 'web', 'garden')
        s.want_explained(t, 'web', 'garden')

        s.define(t, s.macvlan(c.lan), 'garden')
        s.want_served(t, 'web', s.interface(t, s.started(t, 'web')).address)


def annotations(t):
    with cluster.shared(t) as c:
        s.define(t, s.macvlan(c.lan))
        s.define(t, s.macvlan(c.lan, s.STATIC), 'fixed')
        # The name of each pod, its annotation, and what the refusal or the warning must name.
        rows = [
            # https://github.com/k8snetworkplumbingwg/multus-cni/issues/635
            ('one', '[{"name": "home"]', '(?i)annotation|json|networks'),
            ('two', {'name': 'home', 'mac': '02:4c:41'}, '(?i)mac\\b|02:4c:41'),
            ('three', {'name': 'home', 'mac': '01:00:5e:00:00:fb'}, '(?i)mac\\b|01:00:5e'),
            ('four', {'name': 'fixed', 'ips': ['10.0.0.300/24']}, '(?i)address|ips|10.0.0.300'),
            ('five', {'name': 'home', 'interface': 'eth0'}, 'interface|eth0'),
            ('six', {'name': 'home', 'interface': 'longer-than-15-bytes'}, 'interface|longer-than'),
        ]
        for name, networks, pattern in rows:
            s.want_refused(t, s.pod(name, s.on(c.first), networks), pattern)


def trials():
    yield 'definitions', 'a pod with an invalid or unsupported definition gets a warning, and starts only when that is corrected', definitions
    yield 'no-definition', 'a pod waits for its definition, which a warning and `why` name', no_definition
    yield 'annotations', 'a pod with an invalid annotation is refused, or gets a warning and does not start', annotations
