"""The ways to ask for a replica, and to end it. A replica that has ended must give its space back (longhorn#2461)."""
import re

from apps import support as apps
from replicas import support as s
from status.support import Status, apply, volume_name

own = True
CLASS = {'apiVersion': 'storage.k8s.io/v1', 'kind': 'StorageClass', 'metadata': {'name': 'replicated'},
         'provisioner': 'local.orlop.dev', 'parameters': {'replicate': 'true'}, 'volumeBindingMode': 'WaitForFirstConsumer'}
PROJECT = '''
services:
  db: {image: 'box:1', command: [sleep, infinity], stop_grace_period: 1s, volumes: ['data:/data']}
  cache: {image: 'box:1', command: [sleep, infinity], stop_grace_period: 1s, volumes: ['scratch:/data']}
volumes:
  data: SETTINGS
  scratch: {x-orlop: {replicate: false}}
'''


def trials():
    yield 'claims', 'an annotation or a class gives a claim a replica without a restart; no file stays when either ends', claims
    yield 'deploy', '`orlop deploy` gives a volume a replica and says so, unless the project turns that off', deploy


def claims(t):
    t.start(nodes=2)
    s.start_app(t, 'node-1', annotations={})
    s.write(t, 'orders', 4)
    pod = s.pod(t, 'data')
    volume = volume_name(t, 'data')
    t.want('replicas' not in s.sections(t), 'status has a section for replicas, although there is none')

    _, output = s.orlop(t, 'annotate', 'pvc', 'data', '-n', t.ns, 'orlop.dev/replicate=yes')
    t.want('Warning' in output and 'if-possible' in output, f'an unknown value: {output}')
    for value, nodes in ('true', ['node-1', 'node-2']), ('false', ['node-1']), ('true', ['node-1', 'node-2']):
        s.ok(t, f'annotate pvc data -n {t.ns} --overwrite orlop.dev/replicate={value}')
        if value == 'true':
            s.protected(t)
        s.want_files_only_on(t, volume, *nodes)
    t.want(s.pod(t, 'data') == pod, 'the pod was replaced')
    s.move(t, 'node-2')

    apply(t, CLASS, s.claim('by-class', {}, storageClassName='replicated'), s.workload('by-class', ['by-class']))
    s.protected(t, 'by-class')
    volumes = [volume, volume_name(t, 'by-class')]
    s.ok(t, f'delete deployment,pvc --all -n {t.ns}')
    for volume in volumes:
        s.want_files_only_on(t, volume)

    def leftovers():
        nodes = t.api('GET', '/api/v1/nodes')[1]['items']
        return [key for node in nodes for key in node['metadata'].get('annotations', {}) if key.split('/')[-1] in volumes]

    t.until(lambda: not leftovers(), 20)
    t.want(not leftovers(), f'the Nodes still have {leftovers()}')


def deploy(t):
    t.start(nodes=2)
    apps.image(t)
    apps.project(t, PROJECT.replace('SETTINGS', '{}'))
    output = apps.deployed(t).text
    t.want(re.search(r'get a replica.*: data\)$', output, re.MULTILINE), f'the plan does not name only data: {output}')
    t.want('failover: automatic' in output and 'orlop volume failover' in output, f'the plan does not explain failovers: {output}')

    primary, replica = s.protected(t)
    Status(t).prints(rf'/data: {primary} → {replica}, \d+ s behind, manual failover$')
    t.want(not s.shown(t, 'scratch'), 'a volume has a replica although that is turned off')
    plan = s.orlop(t, 'plan', '--lose', primary)[1]
    t.want(re.search(rf'/data moves to {replica}, .* last \d+ s', plan), f'plan --lose says: {plan}')
    output = apps.deployed(t).text
    t.want('get a replica' not in output, f'the second deployment says it again: {output}')

    # A service without `restart` is a Job, which must not count the move as a failure.
    s.ok(t, f'volume move data --to-node {replica} -n {t.ns}')
    pods = t.api('GET', '/api/v1/namespaces/NS/pods')[1]['items']
    nodes = [it['spec']['nodeName'] for it in pods if it['metadata']['name'].startswith('db-')
             and it['status'].get('phase') == 'Running' and 'deletionTimestamp' not in it['metadata']]
    t.want(nodes == [replica], f'after the move to {replica}, db runs on {nodes}')
    primary, _ = s.protected(t)

    apps.project(t, PROJECT.replace('SETTINGS', '{x-orlop: {replicate: false}}'))
    apps.deployed(t)
    s.want_files_only_on(t, volume_name(t, 'data'), primary)
