"""Ways in which somebody keeps or regains access that an administrator has taken away."""
import os
import subprocess
import time

from hosts import support
from security import actors

expected = ('a watch gets no more Secrets 5 s after its RoleBinding was deleted (rancher#17724); a CI login gets no access from a later '
            'namespace or login with the same name (rancher#11378); a token that it has created ends with it, or `login revoke` warns of '
            'such tokens (openshift/origin#20449)')
own = True


def ok(t, command, **environment):
    code, output = actors.orlop(t, *command.split(), **environment)
    if code:
        raise RuntimeError(f'{command}: {output}')
    return output


def can_read(t, kubeconfig, namespace):
    return actors.orlop(t, 'get', 'secrets', '-n', namespace, KUBECONFIG=kubeconfig)[0] == 0


def ci_login(t, namespace, file):
    """Creates the login `deploy`, and returns the path of its kubeconfig once it works."""
    path = f'{t.work}/{file}'
    command = [t.orlop, 'login', 'ci', 'deploy', '-n', namespace]
    environment = {**os.environ, 'KUBECONFIG': t.cluster.kubeconfig}
    with open(path, 'w') as out:
        done = subprocess.run(command, env=environment, stdout=out, stderr=subprocess.PIPE, text=True, timeout=20)
    if done.returncode or not t.until(lambda: can_read(t, path, namespace), 5):
        raise RuntimeError('the CI login does not work: ' + done.stderr)
    return path


def binding_deleted(t, cluster):
    client = actors.tenant(t, 'edit', 'leaver')

    def take_away():
        ok(t, f'delete rolebinding leaver -n {t.ns}')
        time.sleep(6)
        ok(t, f'create secret generic later -n {t.ns}')

    status, events = client.watch(f'/api/v1/namespaces/{t.ns}/secrets?watch=true', 2, during=take_away)
    if status != 200:
        raise RuntimeError(f'the watch does not start: {events}')
    names = [event.get('object', {}).get('metadata', {}).get('name') for event in events]
    if 'later' in names:
        yield 'the watch gets a Secret 6 s after its RoleBinding was deleted'


def namespace_reused(t, cluster):
    previous = ci_login(t, 'shop', 'previous-owner')
    ok(t, 'delete namespace shop --timeout 20s')
    ok(t, 'create namespace shop')
    if t.until(lambda: can_read(t, previous, 'shop'), 1):
        yield 'the login of a deleted namespace reads the next one of that name'
        return

    ci_login(t, 'shop', 'next-owner')
    if can_read(t, previous, 'shop'):
        yield 'a new `login ci` gives access back to the login of a deleted namespace'


def name_reused(t, cluster):
    leaked = ci_login(t, 'blog', 'leaked')
    ok(t, 'login revoke blog:deploy')
    ci_login(t, 'blog', 'replacement')
    if not t.until(lambda: not can_read(t, leaked, 'blog'), 5):
        yield 'a revoked login works beside its replacement'


def token_kept(t, cluster):
    actors.tenant(t, 'edit', 'operator')
    job = ci_login(t, t.ns, 'job')
    code, output = actors.orlop(t, 'create', 'token', 'operator', '-n', t.ns, '--duration', '8760h', KUBECONFIG=job)
    if code and 'forbidden' in output.lower():
        return

    thief = t.user(token=max(output.split(), key=len))

    def is_refused():
        return t.api('GET', '/api/v1/namespaces/NS/secrets', client=thief)[0] != 200

    if is_refused():
        raise RuntimeError('the token does not work beforehand')
    said = ok(t, f'login revoke {t.ns}:deploy')
    if 'token' not in said and not t.until(is_refused, 6):
        yield 'a revoked CI login reads Secrets with a token that it has created, and `login revoke` does not warn'


def check(t):
    cluster = t.start(args=('--runtime', 'hollow'))
    support.try_all(t, cluster, binding_deleted, namespace_reused, name_reused, token_kept)
