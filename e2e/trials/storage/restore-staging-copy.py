"""The team wants a staging copy of production. In other products, such a copy has claimed the original's volume (velero #2494, #7146)."""
from apps import support as a
from storage import support as s

expected = 'the copy runs with the data and with nothing else of production; a later copy refreshes its data, and it can be deployed'
own = True
PROJECT = """
services:
  web: {image: "box:1", restart: always, stop_grace_period: 1s, command: [httpd, -f, -p, "8000", -h, /data],
        expose: [8000], volumes: ["data:/data"], environment: {RELEASE: "%s"}}
volumes: {data: {}}
"""


def staging(t, script):
    return a.orlop(t, 'compose', '-n', 'staging', 'exec', '-T', 'web', 'sh', '-c', script).text.strip()


def items(t, path):
    return t.api('GET', path)[1]['items']


def copy(t, text):
    a.shell(t, 'web', f'echo {text} >/data/index.html; sync')
    s.must(t, s.backup(t, 'create'))
    code, said = s.backup(t, 'restore-data', f'app/{t.ns}', '-n', t.ns, '--to-namespace', 'staging')
    t.want(code == 0, said)
    seen = staging(t, 'cat /data/index.html')
    t.want(seen == text, f'the copy has {seen!r} instead of {text!r}')
    return said


def check(t):
    t.start()
    a.image(t)
    a.project(t, PROJECT % 'production')
    a.deployed(t, '--host', a.host(t))
    production = a.names(t, 'web')

    said = copy(t, 'monday')
    t.want('Ingress/web is left out' in said, said)
    t.want(len(items(t, '/api/v1/persistentvolumes')) == 2, 'the copy has no volume of its own')
    staging(t, 'echo test >/data/index.html; sync')
    t.want(a.shell(t, 'web', 'cat /data/index.html') == 'monday', 'the copy writes to the volume of production')

    a.project(t, PROJECT % 'next')
    a.deployed(t, '-n', 'staging')
    t.want(not items(t, '/apis/networking.k8s.io/v1/namespaces/staging/ingresses'), 'the copy has the host of production')

    copy(t, 'tuesday')
    t.want(staging(t, 'echo $RELEASE') == 'next', 'the refresh has changed the release of the copy')
    t.want(a.names(t, 'web') == production, 'production was restarted')
