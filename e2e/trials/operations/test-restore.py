"""An operator tests a backup on a spare host in the same network, while the real server restarts again and again.
The environment variable ORLOP_TRIAL_RESTARTS sets how often."""
import os, pathlib, time

from operations import hosts, receiver
from storage import support as s

expected = 'a test restore has the data, says what it is, and neither contacts nor changes the original, its receivers or its repository'
own = True

RESTARTS = int(os.environ.get('ORLOP_TRIAL_RESTARTS', 20))
CRON_JOB = '''
apiVersion: batch/v1
kind: CronJob
metadata: {name: mail}
spec:
  schedule: '@yearly'
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: 'trials/base:1'}]}}}}
'''
HOST_POD = '''
apiVersion: v1
kind: Pod
metadata: {name: on-host}
spec: {hostNetwork: true, containers: [{name: a, image: 'trials/base:1', command: [sleep, infinity]}]}
'''
# Counts the connections that a host or its pods open in their network, also to the receiver of alerts.
COUNTER = '''
table ip trial {
  chain out {
    type filter hook postrouting priority 0
    oifname "eth0" ct state new meta l4proto { tcp, udp } counter
  }
}
'''


def files(t):
    """The times of the directories also show a lock that was removed again."""
    return {path: path.stat().st_mtime_ns for path in pathlib.Path(t.work, 'backups').rglob('*')}


def start_server(t, host):
    starts = host.log('server').count('is ready at') if os.path.exists(host.folder + '/server.log') else 0
    host.start('server')
    if not t.until(lambda: host.log('server').count('is ready at') > starts, 60):
        raise RuntimeError(host.last_line('server'))


def start_copy(t, network, spare):
    said = spare.run(f'{t.orlop} backup restore --test --data-dir {spare.server_dir} ' + ' '.join(s.repository(t)))
    t.want('test restore' in said, said)
    start_server(t, spare)

    network.use(spare)
    spare.start('agent', *network.join(spare))
    t.want(t.until(lambda: network.ready(spare) == 'True', 90), spare.last_line('agent'))
    spare.load_image()
    network.note_cgroups(spare)


def check_copy(t, server):
    t.want(s.rows(t) == 'orders', t.why('db-0'))
    t.want(t.exec('db-0', 'nc', '-w', '2', server.address, '6443')[0] != 0, 'a pod connects to the original')
    t.want(t.exec('db-0', 'nc', '-w', '2', '10.96.0.1', '443')[0] == 0, 'a pod does not reach the API server of the copy')

    t.apply(HOST_POD)
    t.want(t.until(lambda: '--allow-egress' in t.why('on-host')), t.why('on-host'))

    cron_job = t.api('GET', '/apis/batch/v1/namespaces/NS/cronjobs/mail')[1]
    t.want(cron_job['spec']['suspend'], 'the CronJob is not suspended')

    status = s.orlop(t, 'status')[1]
    t.want('is a test restore' in status and 'is suspended' not in status, status)
    for code, output in (s.orlop(t, 'node', 'take-over'), s.backup(t, 'create')):
        t.want(code != 0 and 'test restore' in output, output)

    # The server runs these with the settings of the original.
    s.must(t, s.orlop(t, 'backup', 'list'))
    for words in (['check'], ['enable', '--recovery-file', t.work + '/copy.txt'], ['delete', '--force', 'abababab']):
        code, output = s.orlop(t, 'backup', *words)
        t.want(code != 0 and 'test restore' in output, output)


def check(t):
    with hosts.network(t, 3) as network:
        server, node, spare = network.hosts
        network.install([server], [node])
        s.database(t)
        t.apply(CRON_JOB)
        receiver.start(t, network.prefix + '.254')
        s.must(t, s.backup(t, 'create'))
        s.must(t, s.backup(t, 'enable', '--recovery-file', t.work + '/recovery.txt', '--schedule', '@yearly'))
        # Otherwise the original would write to the repository at each start. The backup has the schedule.
        s.must(t, s.orlop(t, 'backup', 'disable'))
        repository = files(t)
        container = t.pod('db-0')['status']['containerStatuses'][0]['containerID']

        if error := spare.run('nft -f -', stdin=COUNTER):
            raise RuntimeError(error)
        start_copy(t, network, spare)
        s.must(t, s.backup(t, 'restore-volumes', '--from-node', node.name, '--to-node', spare.name))

        spare.stop('server')
        start_server(t, spare)
        check_copy(t, server)
        spare.orlop(f'delete namespace {t.ns} --wait=false')

        # A node searches for servers after two seconds without one.
        for _ in range(RESTARTS):
            server.stop('server')
            time.sleep(2)
            start_server(t, server)

        counter = spare.run('nft list table ip trial')
        t.want('packets 0 ' in counter, 'the copy has opened connections: ' + counter)
        t.want(files(t) == repository, 'the repository has changed')

        network.use(server)
        t.want(s.rows(t) == 'orders', t.why('db-0'))
        t.want(t.pod('db-0')['status']['containerStatuses'][0]['containerID'] == container, 'the database was restarted')
