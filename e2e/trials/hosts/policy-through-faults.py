"""A NetworkPolicy whose peers are in other namespaces, on hosts behind different NATs, while agents and the server fail."""
import json
import time

from hosts import support

expected = ('a policy allows its peers and nobody else after `kill -9` of an agent, after labels and pods have changed while the agent was '
            'stopped, and after a power cut without a server')
own = True

# The hosts of the protected pod, of its client in the namespace `shop`, and of a pod with the same labels in `other`.
PROTECTED, SHOP, OTHER = 'b', 'c', 'd'
PEER = {'namespaceSelector': {'matchLabels': {'team': 'shop'}}, 'podSelector': {'matchLabels': {'app': 'client'}}}
POLICY = {
    'apiVersion': 'networking.k8s.io/v1',
    'kind': 'NetworkPolicy',
    'metadata': {'name': 'db', 'namespace': 'data'},
    'spec': {'podSelector': {}, 'ingress': [{'from': [PEER]}]},
}
KILL = 'kill -9 $(systemctl show --property MainPID --value orlop-agent)'


class Pods:
    """The three pods. Only the client on the host `allowed` may reach the protected one."""

    def __init__(self, t, lab):
        self.t, self.lab, self.allowed = t, lab, SHOP
        for namespace in ('data', 'shop', 'other'):
            lab.ok(f'create namespace {namespace}')
        lab.ok('label namespace shop team=shop')
        self.url = f'http://{lab.pod("db", PROTECTED, "data")}:8080/'
        lab.pod('client', SHOP, 'shop')
        lab.pod('client', OTHER, 'other')
        if not all(self.reaches(host, 30) for host in (SHOP, OTHER)):
            raise RuntimeError('the pods are not connected without the policy')

    def reaches(self, host, seconds=0):
        return self.lab.answers(host, self.url, in_pod=True, seconds=seconds)

    def denied(self):
        return OTHER if self.allowed == SHOP else SHOP

    def converge(self, when):
        """Yields what is still wrong some seconds after a change."""
        if not self.reaches(self.allowed, 30):
            yield f'{when}, the client on {self.allowed} is denied'
        if not self.t.until(lambda: not self.reaches(self.denied()), 10):
            yield f'{when}, the client on {self.denied()} is allowed'

    def stay_closed(self, when, seconds):
        """Yields a finding if the denied client gets an answer at any time."""
        # Short attempts, because TCP repeats a dropped SYN only after a second.
        attempts = f"until curl -s --noproxy '*' -o /dev/null --connect-timeout 0.2 {self.url}; do sleep 0.05; done"
        if self.lab.run(self.denied(), f'{support.LAB} _in_pod sh -c "{attempts}"', seconds=seconds)[0] != 124:
            yield f'{when}, the client on {self.denied()} was allowed for a moment'


def enforced(t, pods):
    pods.lab.ok('apply -f -', json.dumps(POLICY))
    yield from pods.converge('with the policy')


def agents_killed(t, pods):
    for host in (PROTECTED, SHOP):
        pods.lab.must(host, KILL)
        yield from pods.stay_closed(f'while the agent of {host} restarts', 10)
        yield from pods.converge(f'after the agent of {host} was killed')


def label_moved_meanwhile(t, pods):
    pods.lab.must(PROTECTED, 'systemctl stop orlop-agent')
    pods.lab.ok('label namespace shop team-')
    pods.lab.ok('label namespace other team=shop')
    pods.lab.must(PROTECTED, 'systemctl start orlop-agent')
    pods.allowed = OTHER
    yield from pods.converge('after the label moved to another namespace')


def namespace_replaced_meanwhile(t, pods):
    pods.lab.must(PROTECTED, 'systemctl stop orlop-agent')
    pods.lab.ok('delete namespace other --timeout 90s')
    pods.lab.ok('create namespace other')
    pods.lab.ok('label namespace shop team=shop')
    pods.lab.pod('client', OTHER, 'other')
    pods.lab.must(PROTECTED, 'systemctl start orlop-agent')
    pods.allowed = SHOP
    yield from pods.converge('after a namespace was replaced by one without the label')


def power_cut_without_server(t, pods):
    # Time for the agent to save what it has received.
    time.sleep(3)
    pods.lab.must('a', 'systemctl stop orlop-server')
    pods.lab.lab('reboot', PROTECTED)
    yield from pods.stay_closed('while the host boots without a server', 20)
    yield from pods.converge('after a power cut without a server')

    pods.lab.must('a', 'systemctl start orlop-server')
    yield from pods.stay_closed('while the server returns', 10)
    pods.lab.ok('label pod client -n shop app-')
    if not t.until(lambda: not pods.reaches(SHOP), 30):
        yield 'after the server has returned, a client that loses its label stays allowed'


def check(t):
    with support.lab(t, 'a=public b=cloud c=home d=symmetric laptop=home') as lab:
        lab.forward_ssh(SHOP)
        lab.forward_ssh(OTHER)
        lab.add('a', PROTECTED, SHOP, OTHER)
        steps = enforced, agents_killed, label_moved_meanwhile, namespace_replaced_meanwhile, power_cut_without_server
        support.try_all(t, Pods(t, lab), *steps)
