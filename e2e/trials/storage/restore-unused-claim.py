"""No pod runs with the volume (velero #1919), and another claim has never been bound (velero #7233)."""
from storage import support as s

expected = 'a volume without a pod is saved and restored, its workload stays stopped, and a pending claim does not fail the backup'
own = True
PENDING = '''
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pending}
spec: {storageClassName: missing, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
'''


def scale(t, replicas):
    s.must(t, t.kubectl('scale', 'statefulset/db', f'--replicas={replicas}'))


def stop(t):
    scale(t, 0)
    if not t.until(lambda: t.api('GET', '/api/v1/namespaces/NS/pods/db-0')[0] == 404):
        raise RuntimeError('db-0 does not stop')


def check(t):
    t.start()
    s.database(t)
    t.apply(PENDING)
    stop(t)
    code, said = s.backup(t, 'create')
    t.want(code == 0, said)

    scale(t, 1)
    t.running('db-0')
    s.must(t, t.exec('db-0', 'sh', '-c', 'echo damage >/data/rows; sync'))
    stop(t)
    code, said = s.backup(t, 'restore-data', 'pvc/data-db-0', '-n', t.ns)
    t.want(code == 0, said)
    replicas = t.api('GET', '/apis/apps/v1/namespaces/NS/statefulsets/db')[1]['spec']['replicas']
    t.want(replicas == 0, 'the restore has started the database')

    scale(t, 1)
    t.want(s.rows(t) == 'orders', f'the volume has {s.rows(t, seconds=0)!r}')
