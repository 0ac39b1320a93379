"""An agent stalls, and then gets a new pod together with the change that has let the scheduler bind it."""
import os
import signal

from status.claims import agent_pid

own = True
PODS = '/api/v1/namespaces/NS/pods'
MERGE = 'application/merge-patch+json'
# The order in which the agent handles both is random.
ROUNDS = 5


def trials():
    yield 'label', 'a pod that selects a new label of its node runs, and one that selects a missing label is rejected', check_label
    yield 'port', 'a pod runs with the host port of a pod that has just ended', check_port


def create(t, name, ports=(), **spec):
    container = {'name': 'main', 'image': 'trials/base:1', 'command': ['sleep', '600'], 'ports': ports}
    spec = {'containers': [container], 'terminationGracePeriodSeconds': 0, **spec}
    status, body = t.api('POST', PODS, {'metadata': {'name': name}, 'spec': spec})
    t.want(status == 201, body)


def bind_during_stall(t, path, patches, name, **spec):
    """Patches an object and creates a pod while the agent is stopped. The pod must then run."""
    agent = agent_pid(t, 'node-1')
    os.kill(agent, signal.SIGSTOP)
    try:
        for patch in patches:
            status, body = t.api('PATCH', path, patch, MERGE)
            t.want(status == 200, body)
        create(t, name, nodeName='node-1', **spec)
    finally:
        os.kill(agent, signal.SIGCONT)
    t.running(name)


def check_label(t):
    t.start()
    for number in range(ROUNDS):
        labels = {'round': str(number)}
        # These delay the watch of the Node.
        earlier = [{'metadata': {'annotations': {'padding': str(digit) * 200_000}}} for digit in range(10)]
        patches = [*earlier, {'metadata': {'labels': labels}}]
        bind_during_stall(t, '/api/v1/nodes/node-1', patches, f'pod-{number}', nodeSelector=labels)

    create(t, 'elsewhere', nodeName='node-1', nodeSelector={'round': 'none'})
    t.want(t.until(lambda: t.pod('elsewhere')['status'].get('reason') == 'NodeAffinity'), t.why('elsewhere'))


def check_port(t):
    t.start()
    ports = [{'containerPort': 80, 'hostPort': 8080}]
    create(t, 'pod-0', ports)
    t.running('pod-0')
    for number in range(ROUNDS):
        failed = {'status': {'phase': 'Failed'}}
        bind_during_stall(t, f'{PODS}/pod-{number}/status', [failed], f'pod-{number + 1}', ports=ports)

    create(t, 'second', ports, nodeName='node-1')
    t.want(t.until(lambda: t.pod('second')['status'].get('reason') == 'NodePorts'), t.why('second'))
