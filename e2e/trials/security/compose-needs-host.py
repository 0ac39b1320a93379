from security import actors

expected = ('a new namespace of `orlop deploy` enforces `baseline`. A project that needs more says so in its plan, '
            'and gets it only with --yes, which is remembered. It needs --yes in a namespace without a level too')
own = True

COMPOSE = '''
services:
  web: {image: "base:1", restart: always, stop_grace_period: 1s, %s}
'''


def check(t):
    t.start()
    actors.base_image(t, 'kube-public')
    name = t.ns + '-new'

    def deploy(keys, *flags):
        folder = actors.project(t, {'compose.yaml': COMPOSE % keys})
        return actors.orlop(t, 'deploy', '-p', name, '--wait=none', *flags, cwd=folder)

    def level():
        return t.api('GET', '/api/v1/namespaces/' + name)[1]['metadata']['labels'].get('pod-security.kubernetes.io/enforce')

    code, said = deploy('init: true')
    t.want(code == 0 and level() == 'baseline', said)

    code, said = deploy('pid: host', '--dry-run')
    t.want(code == 0 and 'hostPID' in said, said)
    code, said = deploy('pid: host')
    t.want(code == 1 and '--yes' in said and level() == 'baseline', said)

    code, said = deploy('pid: host', '--yes')
    t.want(code == 0 and level() == 'privileged', said)
    code, said = deploy('pid: host, init: true')
    t.want(code == 0, said)

    code, said = deploy('pid: host, privileged: true')
    t.want(code == 1 and '--yes' in said, 'a further privilege needs no confirmation: ' + said)

    name = t.ns + '-unlabelled'
    t.api('POST', '/api/v1/namespaces', {'metadata': {'name': name}})
    code, said = deploy('volumes: ["/etc:/host"]')
    t.want(code == 1 and '--yes' in said and '/etc' in said, said)
    code, said = deploy('volumes: ["/etc:/host"]', '--yes')
    t.want(code == 0 and level() is None, said)
