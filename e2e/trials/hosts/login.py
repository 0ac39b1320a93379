import json

from hosts import support
from lib import images as layers

expected = ('root of a server gets a personal login that is not in system:masters, shows in the audit log, survives a new CA, and ends with its '
            'watches when it is revoked. A CI job deploys to its namespace, and reads no other (k3s#2342)')
own = True

POLICY = 'apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata, resources: [{group: "", resources: [configmaps]}]}]\n'
CONFIG = 'audit-policy-file: /etc/orlop/audit.yaml\naudit-log-path: /var/lib/orlop/audit.log\n'
COMPOSE = 'services:\n  web:\n    build: .\n'
ADA = '--kubeconfig /var/lib/ada'
CI = '--kubeconfig /var/lib/ci'


def check(t):
    with support.lab(t, 'a=public laptop=home') as lab:
        lab.must('a', 'mkdir -p /etc/orlop; cat >/etc/orlop/audit.yaml', POLICY)
        lab.must('a', 'cat >/etc/orlop/config.yaml', CONFIG)
        lab.add('a')
        whoami = lab.ok('auth whoami')
        t.want('system:orlop:login:' in whoami and 'system:masters' not in whoami, whoami)

        check_person(t, lab)
        check_interruption(t, lab)
        check_ci(t, lab)
        check_rotation(t, lab)


def check_person(t, lab):
    for _ in range(2):
        lab.ok(f'login root@{lab.public["a"]} --name ada {ADA}')
    lab.ok(f'create configmap by-ada {ADA}')
    is_logged = t.until(lambda: lab.run('a', 'grep -q system:orlop:login:ada /var/lib/orlop/audit.log')[0] == 0, 10)
    t.want(is_logged, 'the audit log does not name the login')
    listed = lab.ok('login list')
    t.want(listed.count(' ada ') == 1, listed)

    code, output = lab.orlop(f'login ci hidden -n default --as someone --as-group system:masters {ADA}')
    t.want(code != 0 and 'impersonation' in output, output)

    watch = lab.command(f'get configmaps --watch {ADA}')
    lab.must('laptop', f'({watch} || true; echo ended) >/var/lib/watch 2>&1 </dev/null &')
    t.want(t.until(lambda: 'by-ada' in lab.run('laptop', 'cat /var/lib/watch')[1], 10), 'the watch has not started')
    lab.ok('login revoke ada')
    t.want(t.until(lambda: 'ended' in lab.run('laptop', 'cat /var/lib/watch')[1], 10), 'the watch of a revoked login goes on')
    code, output = lab.orlop(f'get configmaps {ADA}')
    t.want(code != 0 and 'orlop login' in output, output)


def check_interruption(t, lab):
    """A login that is killed can be repeated, and what it has left can be revoked."""
    for seconds in 0.1, 0.3, 0.6:
        kubeconfig = f'--kubeconfig /var/lib/eve-{seconds}'
        login = f'login root@{lab.public["a"]} --name eve {kubeconfig}'
        lab.run('laptop', f'{lab.command(login)} >/dev/null 2>&1 & sleep {seconds}; kill -9 $!')
        lab.ok(login)
        whoami = lab.ok(f'auth whoami {kubeconfig}')
        t.want('system:orlop:login:eve' in whoami, whoami)

    lab.ok('login revoke eve')
    listed = lab.ok('login list')
    t.want(' eve ' not in listed, listed)


def check_ci(t, lab):
    lab.ok('login ci deploy -n shop >/var/lib/ci')
    lab.must('laptop', 'mkdir /var/lib/shop; cat >/var/lib/shop/compose.yaml', COMPOSE)
    lab.must('laptop', 'cat >/var/lib/shop/Dockerfile', 'FROM base:1\nCOPY compose.yaml /\nCMD ["sleep", "3600"]\n')
    layers.archive(t.work + '/base.tar', 'base:1', [t.base], {})
    lab.ok(f'image load {t.work}/base.tar -n shop {CI}')
    code, output = lab.run('laptop', 'cd /var/lib/shop && ' + lab.command(f'deploy -n shop {CI}'))
    t.want(code == 0, output)

    for command in 'get secrets -n default', 'login list', 'login ci other -n default':
        code, output = lab.orlop(f'{command} {CI}')
        t.want(code != 0 and 'Forbidden' in output, output)


def check_rotation(t, lab):
    before = json.loads(lab.ok('config view --raw -o json'))['users']
    lab.ok('key rotate ca --wait')
    t.want(json.loads(lab.ok('config view --raw -o json'))['users'] != before, 'the login is not renewed')

    lab.ok('key prune ca')
    # Until then, a command of the CI job would renew its certificate.
    is_pruned = t.until(lambda: lab.ok('get --raw /orlop/v1/ca').count('BEGIN CERTIFICATE') == 1, 60, 1)
    t.want(is_pruned, 'the previous CA is not pruned')
    code, output = lab.orlop(f'get pods {CI}')
    t.want(code != 0 and 'orlop login' in output, output)
    t.want(lab.orlop('get nodes')[0] == 0, 'the renewed login does not work')
    t.want(t.until(lambda: lab.run('a', 'orlop get nodes --kubeconfig /var/lib/orlop/kubeconfig')[0] == 0, 10), 'the admin kubeconfig does not work')
