"""`orlop backup enable` on a laptop that has access to the target. The servers have none of their own."""
import functools, json, os, re, subprocess

from storage import support as s
from storage import targets

own = True
SECRET = '/api/v1/namespaces/kube-system/secrets/orlop-backups'


def succeeds(t, result):
    t.want(result[0] == 0, result[1])
    return result[1]


def fails(t, result, reason):
    t.want(result[0] != 0 and reason in result[1], result[1])


def count(t, *flags):
    """The number of backups, as a laptop without access to the target sees it."""
    return len(re.findall(r'\dZ ', succeeds(t, s.orlop(t, 'backup', 'list', *flags))))


def summary(t):
    return s.section(t, 'backups')['summary']


def each_kind(kind, t):
    t.start(args=['--runtime', 'hollow'])
    with targets.KINDS[kind](t) as target:
        said = succeeds(t, target.enable())
        t.want(os.stat(target.recovery_file).st_mode & 0o777 == 0o600, 'others can read the recovery file')
        t.want(count(t) == 1, 'a server does not list the first backup')
        t.want(count(t, '--recovery-file', target.recovery_file) == 1, 'the recovery file does not open the repository')
        t.want('last success' in summary(t) and s.health(t, 'backups') == 'healthy', s.section(t, 'backups'))

        recovery = open(target.recovery_file).read()
        key = re.search(r'^key: (\w{64})$', recovery, re.M)[1]
        public = said + t.cluster.output() + json.dumps(t.api('GET', '/api/v1/namespaces/kube-system/configmaps')[1])
        t.want(not any(secret in public for secret in (key, targets.S3_SECRET, 'PRIVATE KEY')), 'a secret is shown')

        # A second run keeps the key and the credentials, and writes a lost file again.
        os.unlink(target.recovery_file)
        succeeds(t, s.orlop(t, 'backup', 'enable', '--recovery-file', target.recovery_file, '--schedule', '@daily'))
        t.want(open(target.recovery_file).read() == recovery, 'the recovery file has changed')
        t.want('@daily' in summary(t), summary(t))

        if kind == 'sftp':
            check_ssh_key(t, target, recovery)


def check_ssh_key(t, target, recovery):
    personal = open(t.work + '/personal-key').read().splitlines()[3]
    t.want(personal not in recovery, 'the personal key was copied')
    added = open(t.work + '/nas/.ssh/authorized_keys').read().split('\n', 1)[1].strip()
    t.want(added.startswith('restrict,command="internal-sftp" ') and '\n' not in added, added)

    other_host = ' '.join(open(t.work + '/personal-key.pub').read().split()[:2])
    with open(t.work + '/other.txt', 'w') as other:
        other.write(re.sub(r'(?m)^ssh-host-key: .*', 'ssh-host-key: ' + other_host, recovery))
    fails(t, s.orlop(t, 'backup', 'list', '--recovery-file', other.name), 'Host key verification failed')

    succeeds(t, target.enable('--ssh-key', t.work + '/personal-key'))
    t.want(personal in open(target.recovery_file).read(), 'the recovery file lacks the key of --ssh-key')


def takes_over_flags(t):
    t.start(args=['--backup-repository', t.work + '/backups', '--backup-key-file', t.work + '/key', '--runtime', 'hollow'])
    s.must(t, s.backup(t, 'create'))
    t.want(count(t) == 1, 'a server does not use its flags for a command')
    fails(t, s.orlop(t, 'backup', 'disable'), '--backup-repository')

    with targets.directory(t) as target:
        fails(t, target.enable(), '--key-file')
        t.want(not os.path.exists(target.recovery_file), 'there is a recovery file with a wrong key')
        succeeds(t, target.enable('--key-file', t.work + '/key', '--schedule', '@every 5s', '--keep', '1'))
    os.unlink(t.work + '/key')

    def has_deleted():
        return 'BackupCreated' in s.orlop(t, 'get', 'events', '-n', 'kube-system')[1] and count(t) == 1
    t.want(t.until(has_deleted, 60, 3), s.section(t, 'backups'))

    succeeds(t, s.orlop(t, 'backup', 'disable'))
    t.want(t.until(lambda: summary(t) == 'none configured', 30, 1), summary(t))
    t.want(count(t) > 0, 'the backups are gone')


def failure_changes_nothing(t):
    t.start(args=['--runtime', 'hollow'])
    with targets.directory(t) as target:
        succeeds(t, target.enable())
        settings = t.api('GET', SECRET)[1]['data']
        recovery = open(target.recovery_file).read()

        fails(t, target.orlop('backup', 'enable', '--repository', '/proc/backups'), 'cannot write')
        fails(t, target.orlop('backup', 'enable', '--repository', t.work + '/b', '--recovery-file', target.recovery_file), 'another')

        os.rename(target.folder, target.folder + '.unmounted')
        fails(t, s.orlop(t, 'backup', 'enable', '--recovery-file', target.recovery_file), 'does not exist')
        os.rename(target.folder + '.unmounted', target.folder)

        # This disk passes the checks, but has no room for a backup.
        subprocess.run(f'mkdir {t.work}/small && mount -t tmpfs -o size=16k none {t.work}/small', shell=True, check=True)
        fails(t, target.orlop('backup', 'enable', '--repository', t.work + '/small'), 'not changed')

        t.want(t.api('GET', SECRET)[1]['data'] == settings, 'the settings have changed')
        t.want(open(target.recovery_file).read() == recovery, 'the recovery file has changed')
        succeeds(t, s.orlop(t, 'backup', 'create'))


def commands_on_server(t):
    t.start(args=['--runtime', 'hollow'])
    fails(t, s.orlop(t, 'backup', 'list'), 'orlop backup enable')
    s.must(t, s.orlop(t, 'create', 'configmap', 'prices', '-n', t.ns))
    with targets.directory(t) as target:
        succeeds(t, target.enable())

    s.must(t, s.orlop(t, 'delete', 'configmap', 'prices', '-n', t.ns))
    succeeds(t, s.orlop(t, 'backup', 'restore-namespace', t.ns))
    t.want(t.api('GET', '/api/v1/namespaces/NS/configmaps/prices')[0] == 200, 'the ConfigMap is not restored')

    fails(t, s.orlop(t, 'backup', 'list', '--as', 'ann'), 'Forbidden')
    s.must(t, s.orlop(t, 'create', 'clusterrole', 'backups', '--verb', 'post', '--non-resource-url', '/orlop/v1/backup'))
    s.must(t, s.orlop(t, 'create', 'clusterrolebinding', 'backups', '--clusterrole', 'backups', '--user', 'ann'))
    t.want(count(t, '--as', 'ann') == 1, 'a user who may take a backup cannot list them')
    fails(t, s.orlop(t, 'backup', 'restore-namespace', t.ns, '--as', 'ann'), 'all permissions')

    for flag in ('--kubeconfig%3D/etc/shadow', '--recovery-file%3D/etc/shadow', '--server%3Dhttps://example.com'):
        status, body = t.api('POST', '/orlop/v1/backup?argument=list&argument=' + flag)
        t.want(status == 400, f'{flag}: {status} {body}')

    data_dir = t.work + '/restored'
    said = succeeds(t, s.orlop(t, 'backup', 'restore', '--recovery-file', target.recovery_file, '--data-dir', data_dir))
    t.want('orlop server' in said, said)


def trials():
    for kind in targets.KINDS:
        yield kind, 'one command makes a backup, and a recovery file that alone opens the repository', functools.partial(each_kind, kind)
    yield 'takes-over-flags', 'the repository of the --backup flags is taken over, and `disable` stops the schedule', takes_over_flags
    yield 'failure-changes-nothing', 'an `enable` that fails leaves the settings and the recovery file as they were', failure_changes_nothing
    yield 'commands-on-server', 'a server runs the commands that name no repository, within the permissions of the user', commands_on_server
