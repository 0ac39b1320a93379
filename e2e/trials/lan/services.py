"""A pod with a second interface stays a pod of the cluster, although the router offers a default route and a name server."""
from lan import cluster, support as s
from status import support as objects

own = True
SERVICES = '/api/v1/namespaces/NS/services'
PROBE = {'readinessProbe': {'httpGet': {'port': 8080}, 'periodSeconds': 2}}


def start_web(t, c, **service):
    """Runs a pod with a lease on the first host, and returns the spec of its Service."""
    s.define(t, s.macvlan(c.lan))
    s.create(t, s.PODS, s.pod('web', s.on(c.first), container=PROBE))
    s.create(t, SERVICES, objects.service('web', **service))
    s.started(t, 'web')
    return t.api('GET', SERVICES + '/web')[1]['spec']


def in_cluster(t):
    with cluster.shared(t, both_hosts=True) as c:
        s.create(t, s.PODS, s.pod('plain', s.on(c.second), networks=None))
        s.create(t, SERVICES, objects.service('plain'))
        service = start_web(t, c)
        s.started(t, 'plain')
        link = s.interface(t, 'web')

        # https://github.com/containernetworking/plugins/issues/698
        defaults = s.shell(t, 'web', 'ip route | grep ^default').splitlines()
        t.want(all('dev eth0' in it for it in defaults), f'the default routes are {defaults}')
        resolver = s.shell(t, 'web', 'cat /etc/resolv.conf')
        t.want(c.lan.router not in resolver, resolver)
        status = t.pod('web')['status']
        t.want(link.address not in [it['ip'] for it in status['podIPs']], status['podIPs'])

        # https://github.com/k8snetworkplumbingwg/multus-cni/issues/584
        for client, server in ('web', 'plain'), ('plain', 'web'), ('web', 'web'):
            answer = s.shell(t, client, s.fetch_script(f'{server}.{t.ns}.svc.cluster.local'))
            t.want(answer == server, f'{client} gets {answer!r} from the Service {server}')

        # The pod has a route to the hosts over net1, but these requests arrive at eth0.
        for host in c.first, c.second:
            s.want_reached_from(t, host, 'web', service['clusterIP'])
            s.want_reached_from(t, host, 'web', status['podIP'])
        s.want_host_connected(t, c.second, 'web', link.address)


def node_port(t):
    """The client's address is on the network of net1, but the response must return through the node, which has translated the request."""
    with cluster.shared(t, both_hosts=True) as c:
        port = start_web(t, c, type='NodePort')['ports'][0]['nodePort']
        for host, role in (c.first, 'its own'), (c.second, 'the other'):
            is_reached = t.until(lambda: s.served(host.address, port=port) == 'web', 20)
            t.want(is_reached, f'the LAN does not reach the pod at the node port of {role} node')


def trials():
    yield 'in-cluster', 'the default route stays on eth0, and DNS, Services and probes work from and to the pod', in_cluster
    yield 'node-port', 'a machine on the LAN still reaches the pod through a node port', node_port
