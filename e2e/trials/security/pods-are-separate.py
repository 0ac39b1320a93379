import os

expected = 'two pods of a node share no namespace and no file with each other or the host, and a Secret volume is in memory'

POD = '''
---
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
  volumes: [{name: key, secret: {secretName: key}}]
  containers: [{name: main, image: 'trials/base:1', command: [sleep, '600'], volumeMounts: [{name: key, mountPath: /key}]}]
'''
SECRET = '{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {value: private}}'
manifest = '---\n' + SECRET + POD.replace('NAME', 'a') + POD.replace('NAME', 'b')


def output(t, pod, script):
    code, said, error = t.exec(pod, 'sh', '-c', script)
    t.want(code == 0, f'{script}: {error}')
    return said.strip()


def check(t):
    t.running('a')
    t.running('b')

    for kind in 'net', 'ipc', 'pid', 'mnt':
        path = '/proc/self/ns/' + kind
        seen = [os.readlink(path), output(t, 'a', 'readlink ' + path), output(t, 'b', 'readlink ' + path)]
        t.want(len(set(seen)) == 3, f'the host and the pods have {seen}')

    output(t, 'a', 'touch /written /dev/shm/written')
    output(t, 'b', 'test ! -e /written && test ! -e /dev/shm/written')

    file_system = output(t, 'a', 'stat -f -c %T /key/value')
    t.want(file_system == 'tmpfs', f'the Secret is on {file_system}')
