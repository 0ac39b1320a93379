"""Three hosts with a guest book are destroyed. There are only a new laptop, the recovery file and new hosts."""
import contextlib, functools, os, random, shlex, shutil, subprocess

from hosts import support
from images import building
from storage import targets

own = True

OLD = ('a', 'b', 'c')
SITES = 'a=public b=public c=public x=public y=public nas=public laptop,laptop2=home'
COMPOSE = '''
x-orlop: {rollout: {observation: 1s}}
services:
  web:
    build: .
    init: true
    volumes: [rows:/www]
    x-orlop: {host: book.example, port: 8000}
volumes: {rows: {}}
'''
DOCKERFILE = 'FROM base:1\nRUN echo built >/note\nCMD ["httpd", "-f", "-p", "8000", "-h", "/www"]\n'


def repository(kind, t, lab):
    """Returns the location of a repository, and the variables for `enable`."""
    if kind == 'directory':
        return t.work + '/backups', ''
    elif kind == 'sftp':
        # The SSH servers of the lab accept only the key of the lab.
        return f'sftp:root@{lab.public["nas"]}:/var/lib/backups --ssh-key {t.work}/lab/ssh-key', ''
    else:
        minio = shutil.which('minio', path=f'{targets.CLIENTS}/minio/bin:{os.environ["PATH"]}')
        if not minio:
            raise RuntimeError('needs MinIO; run e2e/clients/prepare-backups')
        address = lab.public['nas'] + ':9000'
        lab.must('nas', 'mkdir -p /var/lib/s3/bucket')
        lab.lab('start', 'nas', 'minio', 'env', 'MINIO_ROOT_USER=' + targets.S3_ID, 'MINIO_ROOT_PASSWORD=' + targets.S3_SECRET,
                'MINIO_UPDATE=off', minio, 'server', '--quiet', '--address', address, '/var/lib/s3')
        t.until(lambda: lab.run('nas', f"curl -sf --noproxy '*' http://{address}/minio/health/cluster")[0] == 0, 30)
        return f's3:http://{address}/bucket/book', f'AWS_ACCESS_KEY_ID={targets.S3_ID} AWS_SECRET_ACCESS_KEY={targets.S3_SECRET} '


def write_rows(lab, laptop, rows):
    script = shlex.quote(f'echo {rows} >/www/index.html; sync')
    lab.must(laptop, f'cd {lab.t.work}/book; ' + lab.command(f'compose exec -T -n book web sh -c {script}'))


def rows(lab, host):
    def get():
        code, body = lab.run('laptop2', f"curl -sf --noproxy '*' -m 3 -H 'Host: book.example' http://{lab.public[host]}/")
        return code == 0 and body
    return lab.t.until(get, 10, 1)


@contextlib.contextmanager
def lost_cluster(kind, t, old=OLD):
    with support.lab(t, SITES) as lab:
        location, variables = repository(kind, t, lab)
        lab.add(*old, flags='--server')
        building.archives.archive(t.work + '/base.tar', 'base:1', [t.base], {})
        lab.ok('create namespace book')
        lab.ok(f'image load -n book {t.work}/base.tar')
        folder = building.folder(t, {'compose.yaml': COMPOSE, 'Dockerfile': DOCKERFILE}, 'book')
        lab.must('laptop', f'cd {folder}; ' + lab.command('deploy -n book'))

        write_rows(lab, 'laptop', 'saved')
        lab.must('laptop', variables + lab.command(f'backup enable --schedule @yearly --recovery-file recovery.txt --repository {location}'))
        write_rows(lab, 'laptop', 'lost')
        for host in old:
            lab.lab('power', host, 'off')
        yield lab


def restore(lab, *hosts):
    return 'backup restore-cluster --recovery-file recovery.txt ' + ' '.join('root@' + lab.public[host] for host in hosts)


def finishes(t, lab, hosts, expected):
    code, said = lab.orlop(restore(lab, *hosts), on='laptop2', seconds=600)
    t.want(code == 0, said[-400:])
    t.want(rows(lab, hosts[0]) == expected, 'the site has ' + str(rows(lab, hosts[0])))
    t.want('book.example -> ' + lab.public[hosts[0]] in said and 'are lost' in said, said[-400:])

    nodes = lab.orlop('get nodes -o name', on='laptop2')[1].split()
    t.want(nodes == ['node/' + host for host in sorted(hosts)], nodes)


def each_kind(kind, t):
    with lost_cluster(kind, t) as lab:
        finishes(t, lab, ['x', 'y'], 'saved')
        code, status = lab.orlop('status', on='laptop2')
        t.want(code == 0, status)


def killed(t):
    with lost_cluster('directory', t) as lab:
        moments = [round(random.uniform(0.5, 15), 1) for _ in range(10)]
        for seconds in moments:
            lab.run('laptop2', f'timeout -s KILL {seconds} env ' + lab.command(restore(lab, 'x', 'y')))
        try:
            finishes(t, lab, ['x', 'y'], 'saved')
        except Exception as error:
            t.want(False, f'after kills at {moments}: {error}')


def checks_first(t):
    with lost_cluster('directory', t, old=['a']) as lab:
        lab.ok(f'node add root@{lab.public["y"]} --new-cluster')
        subprocess.run(['mv', t.work + '/backups', t.work + '/moved'], check=True)
        moved = f' --repository {t.work}/moved'

        for command, status, text in [(restore(lab, 'x'), 1, 'mount it there'),
                                      (restore(lab, 'x', 'y') + moved, 1, 'of another cluster'),
                                      (restore(lab, 'x') + moved + ' --dry-run', 0, 'are lost')]:
            code, said = lab.orlop(command, on='laptop2')
            t.want(code == status and text in said, said)
            t.want('orlop' not in lab.run('x', 'ls -A /usr/local/bin')[1], command + ' has changed the host')


def second_disaster(t):
    with lost_cluster('directory', t, old=['a']) as lab:
        lab.must('x', 'hostname a')
        lab.must('laptop2', lab.command(restore(lab, 'x')))
        write_rows(lab, 'laptop2', 'again')
        lab.must('laptop2', lab.command('backup create'))
        lab.lab('power', 'x', 'off')
        finishes(t, lab, ['y'], 'again')


def trials():
    for kind in targets.KINDS:
        yield kind, 'one command makes the site answer on two new hosts, with the rows of the backup', functools.partial(each_kind, kind)
    yield 'killed', 'the command finishes after it was killed ten times', killed
    yield 'checks-first', 'a missing directory, a host of another cluster and a dry run change no host', checks_first
    yield 'second-disaster', 'a host of the same name works, and the next restore takes the backup of the restored cluster', second_disaster
