"""A small volume has run out of inodes, and is doubled (longhorn #4508)."""
from storage import support as s

expected = 'a volume that has grown from 32Mi to 64Mi takes more files than before'
POD = '''
apiVersion: v1
kind: Pod
metadata: {name: count}
spec:
  restartPolicy: Never
  containers: [{name: a, image: 'trials/base:1', command: [stat, -f, -c, '%c', /data], volumeMounts: [{name: v, mountPath: /data}]}]
  volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]
'''


def request(t, size):
    t.apply(f'''
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size}}}}}}}
''')


def inodes(t):
    t.apply(POD)
    count = int(t.logs('count', seconds=60))
    s.must(t, t.kubectl('delete', 'pod', 'count'))
    return count


def check(t):
    request(t, '32Mi')
    before = inodes(t)

    request(t, '64Mi')
    volume = t.api('GET', '/api/v1/namespaces/NS/persistentvolumeclaims/data')[1]['spec']['volumeName']
    if not t.until(lambda: '64Mi' in t.kubectl('get', 'pv', volume)[1], 30, 1):
        raise RuntimeError('the volume does not grow')
    after = inodes(t)
    t.want(after > before, f'{before} inodes before, {after} after')
