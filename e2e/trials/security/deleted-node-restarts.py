from operations import hosts
from security import actors

expected = 'an agent that restarts after its Node was deleted stops the containers of its deleted pods, whose replacements may use the same data'
own = True


def is_running(host):
    return host.run('pgrep -xf "sleep 601"').isdigit()


def check(t):
    with hosts.network(t, 2) as network:
        server, worker = network.hosts
        network.install([server], [worker])
        container = {'name': 'a', 'image': 'trials/base:1', 'command': ['sleep', '601']}
        spec = {'nodeName': worker.name, 'terminationGracePeriodSeconds': 1, 'containers': [container]}
        t.until(lambda: t.api('POST', '/api/v1/namespaces/NS/pods', {'metadata': {'name': 'app'}, 'spec': spec})[0] == 201, 20)
        t.want(t.until(lambda: is_running(worker), 30), 'the pod does not start')

        server.orlop('delete node ' + worker.name)
        t.until(lambda: not actors.has_key(t, worker.name), 15)
        t.until(lambda: False, 3)  # the host saves its list without peers
        worker.stop('agent', 'KILL')
        server.orlop(f'delete pod app -n {t.ns} --force --grace-period 0')
        t.want(is_running(worker), 'the container has ended with its agent')

        worker.start('agent')
        t.want(t.until(lambda: not is_running(worker), 30), 'the container still runs: ' + worker.last_line('agent'))
