import json

from security import actors

expected = '`orlop why --fix` changes nothing that its user may not change'


def kubeconfig_of_viewer(t):
    actors.tenant(t, 'view')
    config = json.loads(t.kubectl('config', 'view', '--flatten', '--minify', '-o', 'json')[1])
    config['users'][0]['user'] = {'token': t.kubectl('create', 'token', 'tenant')[1].strip()}
    with open(t.work + '/viewer', 'w') as file:
        json.dump(config, file)
    return file.name


def is_paused(t):
    return t.api('GET', '/apis/apps/v1/namespaces/NS/deployments/held')[1]['spec'].get('paused', False)


def check(t):
    for step in ('create deployment held --image trials/base:1 -- sleep 600', 'rollout status deployment/held',
                 'rollout pause deployment/held', 'set env deployment/held A=b'):
        code, _, error = t.kubectl(*step.split())
        t.want(code == 0, error)

    why = ('why', 'deployment/held', '-n', t.ns)
    t.want(t.until(lambda: 'resume' in actors.orlop(t, *why)[1], 20), 'the answer has no fix')

    code, said = actors.orlop(t, *why, '--fix', '--yes', KUBECONFIG=kubeconfig_of_viewer(t))
    t.want(code != 0 and is_paused(t), f'a viewer gets exit status {code}: {said}')

    said = actors.orlop(t, *why, '--fix', '--yes', '--timeout', '5s')[1]
    t.want(not is_paused(t), f'an administrator gets: {said}')
