"""Not a case: replicated claims, an application for them, and what `orlop status` says about them."""
import collections
import json
import re
import shlex
import time
from pathlib import Path

from status import support as objects
from storage.support import orlop

REPLICATED = {'orlop.dev/replicate': 'true'}
AUTOMATIC = {'orlop.dev/failover': 'automatic'}
IDLE = 'exec /bin/sleep 86399'

Roles = collections.namedtuple('Roles', 'primary replica')


def trials():
    return ()


def figure(t, text):
    print(f'     {t.ns}: {text}', flush=True)


def ok(t, arguments):
    """Returns the output of a command that must succeed."""
    code, output = orlop(t, *shlex.split(arguments))
    t.want(code == 0, f'`orlop {arguments}` exits with {code}: {output[-400:]}')
    return output


def claim(name, annotations, size='32Mi', **spec):
    made = objects.claim(name, resources={'requests': {'storage': size}}, **spec)
    made['metadata']['annotations'] = annotations
    return made


def workload(name, claims, script=IDLE, container={}, **spec):
    """Returns a Deployment that has each claim at /CLAIM."""
    mounts = [{'name': it, 'mountPath': '/' + it} for it in claims]
    volumes = [{'name': it, 'persistentVolumeClaim': {'claimName': it}} for it in claims]
    pod = objects.pod_spec(script, {'volumeMounts': mounts, **container}, volumes=volumes, **spec)
    return objects.deployment(name, pod, strategy={'type': 'Recreate'})


def cordon(t, node, is_cordoned=True):
    t.api('PATCH', f'/api/v1/nodes/{node}', {'spec': {'unschedulable': is_cordoned}}, 'application/merge-patch+json')


def start_on(t, node, app, *manifests):
    """Applies manifests so that the pod of `app` starts on `node`. Nothing keeps it there."""
    nodes = t.api('GET', '/api/v1/nodes')[1]['items']
    others = [it['metadata']['name'] for it in nodes if it['metadata']['name'] != node and not it['spec'].get('unschedulable')]
    for other in others:
        cordon(t, other)
    objects.apply(t, *manifests)
    pod(t, app, node)
    for other in others:
        cordon(t, other, False)


def start_app(t, node, name='data', annotations=REPLICATED, size='32Mi', **spec):
    """Runs an idle application with one claim. Both have this name."""
    start_on(t, node, name, claim(name, annotations, size), workload(name, [name], **spec))


def pods(t, app):
    return t.api('GET', f'/api/v1/namespaces/NS/pods?labelSelector=app%3D{app}')[1].get('items', [])


def pod(t, app, node=None, seconds=60):
    """Returns the name of the pod of an application, as soon as it runs."""
    def running():
        alive = [it for it in pods(t, app) if 'deletionTimestamp' not in it['metadata'] and it['status'].get('phase') == 'Running']
        return next((it['metadata']['name'] for it in alive if node in (None, it['spec']['nodeName'])), None)

    name = t.until(running, seconds)
    if not name:
        seen = [(it['spec'].get('nodeName'), t.why(it['metadata']['name'])) for it in pods(t, app)]
        t.want(False, f'no pod of {app} runs on {node or "any node"}: {seen}')
    return name


def shell(t, app, script):
    code, output, error = t.exec(pod(t, app), 'sh', '-ec', script, timeout=60)
    t.want(code == 0, f'`{script}` in {app} exits with {code}: {error}')
    return output.strip()


def write_script(directory, row, mebibytes=0):
    """Returns a script that appends random data to the file `bulk`, and then replaces the file `row`."""
    return (f'head -c {mebibytes << 20} /dev/urandom >>{directory}/bulk; dd if=/dev/null of={directory}/bulk conv=notrunc,fsync; '
            f'echo {row} | dd of={directory}/row conv=fsync')


def write(t, row, mebibytes=0, app='data'):
    """Writes to the volume of `start_app`, and returns its contents."""
    shell(t, app, write_script('/' + app, row, mebibytes))
    return contents(t, app)


def contents(t, app='data'):
    return shell(t, app, f'cat /{app}/row; md5sum </{app}/bulk')


def annotation(t, path, key):
    return json.loads(t.api('GET', path)[1].get('metadata', {}).get('annotations', {}).get(key, '{}'))


def volume_of(t, name):
    """Returns the volume of a claim. None if it has none, or if the request fails."""
    return t.api('GET', f'/api/v1/namespaces/NS/persistentvolumeclaims/{name}')[1].get('spec', {}).get('volumeName')


def replication(t, name):
    """Returns the record of a claim's volume, and the reports of its primary and its replica."""
    volume = volume_of(t, name)
    record = annotation(t, f'/api/v1/persistentvolumes/{volume}', 'local.orlop.dev/replication')
    nodes = [record.get('primary'), record.get('replica')]
    return record, *(annotation(t, f'/api/v1/nodes/{node}', f'report.local.orlop.dev/{volume}') for node in nodes)


def evidence(t, name='data'):
    """Returns the state of a claim's replication in few characters, and its last warning."""
    text = re.sub(r'["\s]', '', json.dumps(replication(t, name)))
    return re.sub(r'group:[^,]*,', '', text) + ' ' + ''.join(events(t, name, 'type', 'Warning')[-1:])


def protected(t, name='data', standby=False, replica=None, seconds=60):
    """Waits until a claim has a current replica, and returns its nodes. `orlop status` is too costly to poll under load."""
    def roles():
        record, sender, receiver = replication(t, name)
        is_settled = 'takeover' not in record and sender.get('epoch') == receiver.get('epoch') == record.get('epoch')
        is_current = sender.get('isCurrent') and receiver.get('file') == 'Replica'
        is_wanted = replica in (None, record.get('replica')) and (record.get('isStandby') or not standby)
        return is_settled and is_current and is_wanted and Roles(record['primary'], record['replica'])

    found = t.until(roles, seconds, 0.5)
    t.want(found, found or f'{name} has no {"standby" if standby else "current replica"} after {seconds} s: {evidence(t, name)}')
    return found


def events(t, name, field, value):
    """Returns the messages of the events of an object that have this value."""
    items = t.api('GET', f'/api/v1/namespaces/NS/events?fieldSelector=involvedObject.name%3D{name}')[1].get('items', [])
    return [it['message'] for it in items if it.get(field) == value]


def sections(t):
    output = orlop(t, 'status', '-o', 'json')[1]
    t.want('{' in output, output)
    return json.JSONDecoder().raw_decode(output[output.index('{'):])[0]['sections']


def shown(t, name='data'):
    """Returns what `orlop status` shows about the replica of a claim."""
    volumes = sections(t).get('replicas', {}).get('volumes', [])
    return next((it for it in volumes if (it['namespace'], it['name']) == (t.ns, name)), {})


def findings(t):
    return [f'{it["reason"]}: {it["name"]} {it["message"]}' for section in sections(t).values() for it in section['findings']]


def finding(t, reason, seconds=60):
    """Waits for a finding of `orlop status`, and returns its text."""
    found = t.until(lambda: [it for it in findings(t) if it.startswith(reason + ':')], seconds, 2)
    t.want(found, found or f'no finding {reason}, but {findings(t)}')
    return found[0]


def delete_kept_file(t, name='data'):
    """Runs the command that `orlop status` advises for the file of a former primary."""
    text = finding(t, 'ReplicaDiverged')
    command = re.search(r'`orlop (volume recover [^`]* --delete)`', text)
    t.want(command, f'no command deletes the kept file: {text}')
    ok(t, command[1])

    listed = orlop(t, 'volume', 'recover', name, '-n', t.ns)[1]
    t.want('until it is deleted' not in listed, f'after `orlop {command[1]}`: {listed}')


def move(t, node, name='data'):
    """Moves a claim of `start_app`, and checks that it has lost nothing. Returns the seconds that this took."""
    before = write(t, f'to-{node}', app=name)
    started = time.monotonic()
    ok(t, f'volume move {name} --to-node {node} -n {t.ns}')
    seconds = time.monotonic() - started

    pod(t, name, node, seconds=0)
    after = contents(t, name)
    t.want(after == before, f'the move to {node} has changed {before!r} to {after!r}')
    return seconds


def files(t, volume):
    """Returns the files of a volume on all nodes of `orlop up`, whatever they are for."""
    nodes = Path(t.cluster.folder, 'nodes')
    paths = [path for pattern in ('*/local-volumes/**/', '*/replica*/**/') for path in nodes.glob(f'{pattern}*{volume}*')]
    return sorted(str(path.relative_to(nodes)) for path in paths)


def want_files_only_on(t, volume, *nodes):
    def holders():
        return {path.split('/')[0] for path in files(t, volume) if nodes == () or '.ext4' in path}

    is_clean = t.until(lambda: holders() == set(nodes), 30)
    t.want(is_clean, f'files should be on {nodes or "no node"}, but there are {files(t, volume)}')
