"""A replicated volume is moved after each thing that changes its file."""
from replicas import support as s
from status import support as objects
from status.support import apply, volume_name
from storage.support import backup, must

own = True
SNAPSHOTS = 'snapshot.storage.k8s.io'


def trials():
    yield 'nodes', '`volume move` to the replica, back, and to a third node loses nothing, and leaves two files', between_nodes
    yield 'expanded', 'the replica grows with its volume, and has all data (longhorn#4679)', expanded
    yield 'restored', 'snapshots and backups work beside a replica, and the replica follows a restore in place', restored


def start_protected(t, count):
    t.start(nodes=count)
    s.start_app(t, 'node-1')
    s.write(t, 'orders', 4)
    return s.protected(t)


def between_nodes(t):
    primary, replica = start_protected(t, 3)
    third, = {'node-1', 'node-2', 'node-3'} - {primary, replica}
    for node, role in (replica, 'the replica'), (primary, 'the former primary'), (third, 'a third node'):
        s.figure(t, f'the move to {role} took {s.move(t, node):.1f} s')
        s.want_files_only_on(t, volume_name(t, 'data'), *s.protected(t))

    pod = s.pod(t, 'data')
    s.ok(t, f'volume move data --to-node {third} -n {t.ns}')
    t.want(s.pod(t, 'data') == pod, 'a move to the node of the volume has replaced the pod')
    code, output = s.orlop(t, 'volume', 'failover', third)
    t.want(code != 0 and 'is ready' in output, f'a failover from a healthy node: {output}')


def expanded(t):
    _, replica = start_protected(t, 2)
    s.ok(t, f"""patch pvc data -n {t.ns} -p '{{"spec": {{"resources": {{"requests": {{"storage": "128Mi"}}}}}}}}'""")

    def has_grown():
        return t.api('GET', '/api/v1/namespaces/NS/persistentvolumeclaims/data')[1]['status']['capacity']['storage'] == '128Mi'

    if not t.until(has_grown, 10):
        # Without CAP_SYS_RESOURCE, a volume grows only when it is mounted again.
        s.ok(t, f'delete pod {s.pod(t, "data")} -n {t.ns}')
    t.want(t.until(has_grown, 30), f'the volume does not grow: {s.evidence(t)}')

    # In two parts, because a thin volume gets its space in steps.
    s.write(t, 'more', 16)
    s.protected(t)
    s.write(t, 'most', 16)
    s.move(t, replica)
    s.write(t, 'on-the-replica', 8)
    s.move(t, s.protected(t).replica)


def restored(t):
    start_protected(t, 2)
    saved = s.contents(t)
    apply(t, definition('VolumeSnapshotClass', 'volumesnapshotclasses', 'Cluster'),
          definition('VolumeSnapshotContent', 'volumesnapshotcontents', 'Cluster'), definition('VolumeSnapshot', 'volumesnapshots', 'Namespaced'))
    t.until(lambda: t.api('GET', f'/apis/{SNAPSHOTS}/v1/volumesnapshotclasses/local')[0] == 200)
    apply(t, objects.manifest(f'{SNAPSHOTS}/v1', 'VolumeSnapshot', 'saved', {'source': {'persistentVolumeClaimName': 'data'}}))
    s.ok(t, f'wait volumesnapshot/saved -n {t.ns} --for=jsonpath={{.status.readyToUse}}=true')
    must(t, backup(t, 'create'))

    s.write(t, 'damaged', 4)
    code, output = backup(t, 'restore-data', 'pvc/data', '-n', t.ns)
    t.want(code == 0 and s.contents(t) == saved, f'the restore exits with {code}: {output}')

    # No write follows the restore, so only the restore itself can have reached the replica.
    replica = s.protected(t).replica
    s.ok(t, f'volume move data --to-node {replica} -n {t.ns}')
    s.pod(t, 'data', replica)
    t.want(s.contents(t) == saved, f'after the restore, the replica has {s.contents(t)}')

    source = {'apiGroup': SNAPSHOTS, 'kind': 'VolumeSnapshot', 'name': 'saved'}
    apply(t, s.claim('copy', s.REPLICATED, dataSource=source), s.workload('copy', ['copy']))
    t.want(s.contents(t, 'copy') == saved, f'the snapshot has {s.contents(t, "copy")}')
    s.protected(t, 'copy')


def definition(kind, plural, scope):
    schema = {'openAPIV3Schema': {'type': 'object', 'x-kubernetes-preserve-unknown-fields': True}}
    version = {'name': 'v1', 'served': True, 'storage': True, 'schema': schema, 'subresources': {'status': {}}}
    spec = {'group': SNAPSHOTS, 'scope': scope, 'names': {'kind': kind, 'plural': plural}, 'versions': [version]}
    return objects.manifest('apiextensions.k8s.io/v1', 'CustomResourceDefinition', f'{plural}.{SNAPSHOTS}', spec,
                    annotations={'api-approved.kubernetes.io': 'unapproved, for a test'})
