"""Not a case: the cluster that the cases of this folder share. Its two hosts are those of operations/hosts.py.

The first host has the server, and no case disturbs it. The second one belongs to one case at a time.
The cluster starts with the first case, and ends when no case has used it for a moment.
"""
import contextlib
import itertools
import os
import threading

from lan import segments
from operations import hosts

NUMBERS = itertools.count(1)
IDLE_SECONDS = 3
# The router of the hosts has a reservation for this client.
RESERVED_MAC = '02:4c:41:4e:00:01'
RESERVED_NUMBER = 10


def trials():
    return ()


class Cluster:
    """`lan` is the segment of the hosts' `eth0`, which has their addresses and default routes."""

    def __init__(self, t):
        # It outlives the case that starts it.
        self.t = type(t)(t.options, f'lan-cluster-{next(NUMBERS)}', t.cluster)
        self.second_is_used = threading.Lock()

        with contextlib.ExitStack() as stack:
            self.network = stack.enter_context(hosts.network(self.t, 2))
            self.first, self.second = self.network.hosts
            ports = {host: host.link for host in self.network.hosts}
            self.lan = segments.Segment(self.t, self.network.bridge, self.network.prefix, 'eth0', ports)
            stack.callback(self.lan.stop_dhcp)
            self.lan.start_dhcp({RESERVED_MAC: self.lan.address(RESERVED_NUMBER)})
            self.network.install([self.first], self.network.hosts)
            self.stop = stack.pop_all().close

    def repair_second(self):
        """Undoes what a case has done to the second host, and waits until pods can be scheduled there."""
        host = self.second
        if not host.init:
            host.boot()
        if not os.path.exists(host.path('/run/agent')):
            host.start('agent')

        def is_schedulable():
            return self.network.ready(host) == 'True' and not self.t.api('GET', '/api/v1/nodes/' + host.name)[1]['spec'].get('taints')

        if not self.t.until(is_schedulable, 90):
            raise RuntimeError(f'{host.name} does not become ready: {host.last_line("agent")}')


class Sharing:
    """Starts the cluster for its first user, and stops it after its last one."""

    def __init__(self):
        self.lock = threading.Lock()
        self.cluster = None
        self.users = 0

    @contextlib.contextmanager
    def use(self, t):
        with self.lock:
            self.cluster = self.cluster or Cluster(t)
            self.users += 1
        try:
            yield self.cluster
        finally:
            with self.lock:
                self.users -= 1
                if not self.users:
                    timer = threading.Timer(IDLE_SECONDS, self.stop_if_idle)
                    timer.daemon = True
                    timer.start()

    def stop_if_idle(self):
        with self.lock:
            if self.cluster and not self.users:
                idle, self.cluster = self.cluster, None
                idle.stop()


SHARING = Sharing()


@contextlib.contextmanager
def shared(t, both_hosts=False, create_namespace=True):
    """Yields the cluster, to which `t` talks meanwhile. Without `both_hosts`, the case must keep its pods on the first host."""
    with SHARING.use(t) as cluster, contextlib.ExitStack() as stack:
        if both_hosts:
            stack.enter_context(cluster.second_is_used)
            cluster.repair_second()

        stack.callback(setattr, t, 'cluster', t.cluster)
        t.cluster = cluster.network
        if create_namespace:
            t.prepare()
        stack.callback(t.api, 'DELETE', '/api/v1/namespaces/NS')
        yield cluster
