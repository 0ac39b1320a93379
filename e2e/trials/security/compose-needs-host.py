from security import actors

expected = ('a new namespace of `orlop deploy` enforces `baseline`. A project that needs more says so in its plan, '
            'and gets it only with --yes, which is remembered')

COMPOSE = '''
services:
  web: {image: "trials/base:1", pull_policy: missing, restart: always, stop_grace_period: 1s, %s}
'''


def check(t):
    name = t.ns + '-new'

    def deploy(keys, *flags):
        folder = actors.project(t, {'compose.yaml': COMPOSE % keys})
        return actors.orlop(t, 'deploy', '-p', name, '--wait=none', *flags, cwd=folder)

    def level():
        return t.api('GET', '/api/v1/namespaces/' + name)[1]['metadata']['labels'].get('pod-security.kubernetes.io/enforce')

    try:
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
    finally:
        t.api('DELETE', '/api/v1/namespaces/' + name)
