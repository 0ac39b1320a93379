import json

from hosts import support

expected = ('one `orlop node add` makes a cluster of two hosts with labels, and with ranges that neither host uses; `--server` then promotes '
            'the node, which keeps its labels and its volume (k3s#588)')
own = True

CLAIM = {'apiVersion': 'v1', 'kind': 'PersistentVolumeClaim',
         'metadata': {'name': 'data', 'annotations': {'volume.kubernetes.io/selected-node': 'b'}},
         'spec': {'accessModes': ['ReadWriteOnce'], 'resources': {'requests': {'storage': '16Mi'}}}}


def roles(lab):
    rows = [row.split() for row in lab.ok('get nodes --no-headers').splitlines()]
    return {row[0]: (row[1], row[2]) for row in rows}


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.must('b', 'ip link add ens10 type bridge; ip link set ens10 up; ip route add 10.244.0.0/16 dev ens10')
        lab.ok(f'node add root@{lab.public["a"]} root@{lab.public["b"]} --label disk=ssd --service-cidr 10.50.0.0/16')
        t.want(roles(lab) == {'a': ('Ready', 'control-plane'), 'b': ('Ready', '<none>')}, f'the nodes are {roles(lab)}')
        address = lab.get('service/kubernetes')['spec']['clusterIP']
        t.want(address == '10.50.0.1', f'the Service of the API has {address}')

        lab.ok('apply -f -', json.dumps(CLAIM))
        lab.ok("wait pvc/data --for 'jsonpath={.status.phase}=Bound' --timeout 60s")
        lab.ok(f'node add root@{lab.public["b"]} --server')
        t.want(roles(lab)['b'] == ('Ready', 'control-plane'), f'after the promotion, the nodes are {roles(lab)}')
        labelled = [node['metadata']['name'] for node in lab.get('nodes -l disk=ssd')['items']]
        t.want(labelled == ['a', 'b'], f'only {labelled} have the label')

        # The pod becomes ready only if the node still has the volume.
        container = {'name': 'web', 'image': 'orlop.dev/demo:v1', 'volumeMounts': [{'name': 'data', 'mountPath': '/data'}]}
        spec = {'containers': [container], 'volumes': [{'name': 'data', 'persistentVolumeClaim': {'claimName': 'data'}}]}
        lab.ok('apply -f -', json.dumps({'apiVersion': 'v1', 'kind': 'Pod', 'metadata': {'name': 'user'}, 'spec': spec}))
        code, output = lab.orlop('wait pod/user --for condition=Ready --timeout 60s')
        t.want(code == 0, f'a pod with the volume does not start: {output}')
