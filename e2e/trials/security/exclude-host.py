import os
import subprocess

from operations import hosts
from security import actors

expected = ('`orlop node exclude` ends the access of a worker and of a server without their help, lists the Secrets that they could read, '
            'revokes logins for a server, and can be repeated, also after kill -9')
own = True


def pod(node):
    container = {'name': 'a', 'image': 'trials/base:1', 'command': ['sleep', '600'], 'envFrom': [{'secretRef': {'name': 'used'}}]}
    return {'metadata': {'name': 'app'}, 'spec': {'nodeName': node, 'containers': [container]}}


def is_refused(client):
    client.tls.verify_mode = 0  # an intruder does not care who the server is
    try:
        return client.request('GET', '/api/v1/nodes')[0] in (401, 403)
    except OSError:
        return True


def kill_exclusion(t, name, word):
    """Starts to exclude a host, and kills the command when it has printed a word."""
    environment = {**os.environ, 'KUBECONFIG': t.cluster.kubeconfig}
    with subprocess.Popen([t.orlop, 'node', 'exclude', name], env=environment, text=True,
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as command:
        is_printed = any(word in line for line in command.stdout)
        command.kill()
    t.want(is_printed, f'the exclusion of {name} has ended without the word "{word}"')


def exclude_worker(t, server, worker):
    for name in 'used', 'other':
        t.api('POST', '/api/v1/namespaces/NS/secrets', {'metadata': {'name': name}})
    t.until(lambda: t.api('POST', '/api/v1/namespaces/NS/pods', pod(worker.name))[0] == 201, 20)
    ca = t.api('GET', '/orlop/v1/ca')[1]

    code, said = actors.orlop(t, 'node', 'exclude', worker.name, '--dry-run')
    t.want(code == 0 and f'Secret {t.ns}/used' in said, 'the plan: ' + said)
    t.want(t.api('GET', '/api/v1/nodes/' + worker.name)[0] == 200, 'the dry run has deleted the Node')

    server.orlop('token create --quiet')
    kill_exclusion(t, worker.name, 'revoked')
    for attempt in 'first', 'second':
        code, said = actors.orlop(t, 'node', 'exclude', worker.name)
        t.want(code == 0 and f'Secret {t.ns}/used' in said and f'{t.ns}/other' not in said, f'the {attempt} command: {said}')
    t.want(not actors.has_key(t, worker.name), 'the worker keeps its WireGuard key')
    t.want(t.api('GET', '/api/v1/namespaces/NS/pods/app')[0] == 404, 'the pod of the worker is left')
    t.want(' node ' not in server.orlop('token list'), 'a join token for nodes is left')
    t.want(t.api('GET', '/orlop/v1/ca')[1] == ca, 'the CA was rotated for a worker')


def exclude_server(t, server, victim):
    intruder = t.user()
    t.want('deployer' in server.orlop('login list'), 'the exclusion of a worker has revoked a login')

    # The next command finds no such server, and must still replace the keys.
    kill_exclusion(t, victim.name, f'server {victim.name} removed')
    code, said = actors.orlop(t, 'node', 'exclude', victim.name)
    t.want(code == 0 and f'Secret {t.ns}/other' in said and 'backups' in said, said)
    t.want(t.until(lambda: is_refused(intruder), 10), 'a certificate of the leaked CA still works')
    members = server.orlop('member list')
    t.want(server.name in members and victim.name not in members, members)
    logins = server.orlop('login list')
    t.want('CREATED BY' in logins and 'deployer' not in logins, logins)


def check(t):
    with hosts.network(t, 4) as network:
        *servers, worker = network.hosts
        network.install(servers, [worker])
        t.until(lambda: [it['role'] for it in t.api('GET', '/orlop/v1/members')[1]] == ['voter'] * 3, 60, 1)
        code, said = actors.orlop(t, 'login', 'ci', 'deployer', '-n', t.ns)
        t.want(code == 0, said)

        exclude_worker(t, servers[0], worker)
        exclude_server(t, servers[0], servers[2])
