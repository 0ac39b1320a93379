"""The host of a replicated volume is given back to its provider."""
import json

from hosts import support
from replicas import support as s

expected = '`orlop node remove` moves the volume to its replica with all writes, and warns that it then has one copy'
own = True


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a', 'b')
        t.d.archive(t.work + '/box.tar', 'box:1', [t.base], {})
        lab.ok(f'image load {t.work}/box.tar')

        lab.ok('cordon a')
        container = {'image': 'cluster.local/default/box:1'}
        manifests = [s.claim('data', s.REPLICATED), s.workload('data', ['data'], container=container)]
        lab.ok('apply -f -', json.dumps({'apiVersion': 'v1', 'kind': 'List', 'items': manifests}))
        lab.ok('rollout status deployment/data --timeout 90s')
        lab.ok('uncordon a')
        is_current = t.until(lambda: 'data: b → a' in (text := lab.orlop('status')[1]) and '1 of 1 current' in text, 60, 2)
        t.want(is_current, is_current or lab.orlop('status')[1][-400:])

        # Not synced: only a clean switchover has it.
        lab.ok("exec deployment/data -- sh -c 'echo orders >/data/row'")
        code, output = lab.orlop('node remove b')
        t.want(code == 0 and 'one copy' in output, f'exit status {code}: {output[-400:]}')

        lab.ok('rollout status deployment/data --timeout 60s')
        row = lab.orlop('exec deployment/data -- cat /data/row')[1]
        t.want(row == 'orders', f'the volume has {row}')
