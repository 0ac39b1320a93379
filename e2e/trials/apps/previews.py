from apps import support

expected = ('the logins of docs/guides/deploy-from-ci.md reach only their namespaces. A preview that nobody deletes expires (coolify#9495) '
            'with its volume (coolify#11441), and production stays (coolify#11534)')

COMPOSE = """
    services:
      web:
        image: previews:1
        command: [sleep, "3600"]
        stop_grace_period: 1s
        volumes: [data:/data]
    volumes:
      data:
"""


def login(t, name, *flags):
    """Creates a login, and returns a function that runs commands with it."""
    done = support.orlop(t, 'login', 'ci', name, '-n', t.ns, *flags, stderr=None)
    t.want(done.code == 0, done)
    path = support.write(t, name, done.text, checkout='logins')
    return lambda *words: support.orlop(t, *words, env={'KUBECONFIG': path})


def volumes(t, namespace):
    items = t.api('GET', '/api/v1/persistentvolumes')[1]['items']
    return [it for it in items if it['spec'].get('claimRef', {}).get('namespace') == namespace]


def check(t):
    # A preview has no images before its first deployment.
    t.d.archive(t.work + '/image.tar', 'previews:1', [t.base], {})
    done = support.orlop(t, 'image', 'load', '-n', 'kube-public', t.work + '/image.tar')
    t.want(done.code == 0, done)

    support.project(t, COMPOSE)
    production = login(t, 'production')
    previews = login(t, 'previews', '--previews')
    preview = t.ns + '-pr-12'
    users = [f'--user=system:orlop:login:{name}' for name in (t.ns + ':production', t.ns + '-pr-*:previews')]
    support.orlop(t, 'create', 'rolebinding', t.ns, '-n', 'kube-public', '--clusterrole', 'view', *users)

    for done in (
        production('deploy', '-p', 'shop', '-n', t.ns, '--wait=ready'),
        production('env', 'set', '-p', 'shop', '-n', t.ns, 'MAIL_PASSWORD=secret'),
        previews('deploy', '-p', 'shop', '-n', preview, '--ttl', '72h', '--wait=ready'),
        previews('delete', 'namespace', t.ns + '-pr-13', '--ignore-not-found', '--wait=false'),
    ):
        t.want(done.code == 0, done)
    t.want(volumes(t, preview), 'the preview has no volume')

    t.api('POST', '/api/v1/namespaces', {'metadata': {'name': t.ns + '-pr-other'}})
    role = t.ns + '-patcher'
    support.orlop(t, 'create', 'clusterrole', role, '--verb=get,patch', '--resource=namespaces')
    support.orlop(t, 'create', 'clusterrolebinding', role, '--clusterrole', role, '--user', role)
    annotate = ('annotate', '--overwrite', '--as', role, 'namespace', preview)
    done = support.orlop(t, *annotate, 'example.com/note=1')
    t.want(done.code == 0, done)

    refused = {
        'an expiry without the permission to delete': support.orlop(t, *annotate, 'orlop.dev/ttl-seconds=1'),
        'an expiry for production': support.deploy(t, '-p', 'shop', '-n', t.ns, '--ttl', '1s'),
        'the annotation for production': support.orlop(t, 'annotate', 'namespace', t.ns, 'orlop.dev/ttl-seconds=1'),
        'Secrets of production': previews('get', 'secrets', '-n', t.ns),
        'a namespace of somebody else': previews('delete', 'namespace', t.ns + '-pr-other'),
        'a namespace without an expiry': previews('create', 'namespace', t.ns + '-pr-14'),
        'no lifetime': previews('deploy', '-p', 'shop', '-n', preview, '--ttl', '500ms', '--dry-run'),
        'a long lifetime': previews('deploy', '-p', 'shop', '-n', preview, '--ttl', '721h'),
        'privileged pods': previews('label', '--overwrite', 'namespace', preview, 'pod-security.kubernetes.io/enforce=privileged'),
    }
    for what, done in refused.items():
        t.want(done.code != 0, f'{what} is allowed')

    done = previews('deploy', '-p', 'shop', '-n', preview, '--ttl', '8s', '--wait=none')
    t.want(done.code == 0, done)
    done = support.orlop(t, 'login', 'revoke', t.ns + '-pr-*:previews')
    t.want(done.code == 0, done)
    t.want(previews('get', 'pods', '-n', preview).code != 0, 'the revoked login works')

    t.want(t.until(lambda: t.api('GET', '/api/v1/namespaces/' + preview)[0] == 404, 60), 'the preview stays')
    t.want(t.until(lambda: not volumes(t, preview), 30), 'its volume stays')
    t.want(volumes(t, t.ns), 'the volume of production is gone')
