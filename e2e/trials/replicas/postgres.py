"""Not a case: PostgreSQL in a pod, from the files of Debian's package postgresql (15 or later), and its clients."""
import collections
import contextlib
import itertools
import re
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path

from lib import images
from replicas import support as s
from status.support import service

IMAGE = 'trials/postgres:1'
PORT = 30432
SERVER = '''set -e
if [ ! -d $PGDATA ]; then
    rm -rf $PGDATA.new
    initdb -D $PGDATA.new -U postgres --data-checksums --no-locale --wal-segsize 4
    printf 'host all all all trust\\nhost replication all all trust\\n' >$PGDATA.new/pg_hba.conf
    mv $PGDATA.new $PGDATA
fi
exec postgres -h '*' -k /tmp -c cluster_name=$NODE -c jit=off -c shared_buffers=32MB -c min_wal_size=16MB -c max_wal_size=96MB'''
BALANCES = '''select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
    (select sum(bbalance) from pgbench_branches), (select coalesce(sum(delta), 0) from pgbench_history)'''
NUMBERS = itertools.count(1)

# `time` is that of the acknowledgement, and `node` that of the server which has sent it.
Commit = collections.namedtuple('Commit', 'number time node')


def trials():
    return ()


def programs():
    found = sorted(Path('/usr/lib/postgresql').glob('*/bin/pgbench'))
    if not found:
        raise RuntimeError('needs PostgreSQL: apt-get install postgresql')
    return found[-1].parent


def layer():
    """Returns the server and its libraries as a layer."""
    home = programs().parent
    binaries = [home / name for name in ('bin/postgres', 'bin/initdb', 'lib/plpgsql.so', 'lib/dict_snowball.so')]
    listing = subprocess.run(['ldd', *binaries], capture_output=True, text=True, check=True).stdout
    libraries = map(Path, re.findall(r'(/\S+) \(0x', listing))
    patterns = ('*.*', 'extension/plpgsql*', 'timezonesets/Default', 'tsearch_data/*.stop')
    shared = [path for pattern in patterns for path in Path('/usr/share/postgresql', home.name).glob(pattern)]

    files = {*binaries, *libraries, *shared, Path('/usr/share/zoneinfo/UTC')}
    directories = {parent for path in files for parent in path.parents} - {Path('/')}
    return images.layer(*(images.d(str(path)[1:]) for path in sorted(directories)),
                        *(images.f(str(path)[1:], path.read_bytes(), 0o755) for path in sorted(files)))


def load_image(t, hosts):
    archive = t.work + '/postgres.tar'
    config = {'Env': [f'PATH=/bin:{programs()}', 'TZ=UTC'], 'User': '1000', 'StopSignal': 'SIGINT'}
    images.archive(archive, IMAGE, [t.base, layer()], config)
    for host in hosts:
        subprocess.run([*host.enter(), t.orlop, 'image', 'load', '--local', '--data-dir', host.agent_dir, archive],
                       stdout=subprocess.DEVNULL, check=True)
    Path(archive).unlink()


class Connection:
    """A client for simple queries. Each failure is an OSError."""

    def __init__(self, address, port, seconds):
        self.socket = socket.create_connection((address, port), seconds)
        self.reader = self.socket.makefile('rb')
        try:
            self.exchange(b'', struct.pack('!I', 3 << 16) + b'user\0postgres\0\0')
        except OSError:
            self.close()
            raise

    def close(self):
        self.reader.close()
        self.socket.close()

    def query(self, text):
        """Returns the rows, when the transaction has ended."""
        return self.exchange(b'Q', text.encode() + b'\0')

    def read(self, length):
        data = self.reader.read(length)
        if len(data) < length:
            raise ConnectionError('the server has closed the connection')
        return data

    def exchange(self, kind, body):
        self.socket.sendall(kind + struct.pack('!I', len(body) + 4) + body)
        rows = []
        while True:
            kind, length = struct.unpack('!cI', self.read(5))
            body = self.read(length - 4)
            if kind == b'Z':
                return rows
            if kind == b'E':
                raise OSError(body.replace(b'\0', b' ').decode(errors='replace'))
            if kind == b'D':
                rows.append(list(columns(body[2:])))


def columns(data):
    while data:
        end = 4 + max(0, struct.unpack_from('!i', data)[0])
        yield data[4:end].decode()
        data = data[end:]


class Database:
    """A server with the tables of pgbench, behind a node port. The application and its claim have the same name."""

    def __init__(self, t, host, annotations, name='data', port=PORT):
        self.t = t
        self.name = name
        self.port = port

        variables = [{'name': 'PGDATA', 'value': f'/{name}/pg'}, {'name': 'NODE', 'valueFrom': {'fieldRef': {'fieldPath': 'spec.nodeName'}}}]
        server = s.workload(name, [name], SERVER, {'image': IMAGE, 'env': variables}, terminationGracePeriodSeconds=30)
        exposed = service(name, type='NodePort', ports=[{'port': 5432, 'nodePort': port}])
        s.start_on(t, host.name, name, s.claim(name, annotations, '400Mi'), server, exposed)

        def answers():
            with contextlib.suppress(OSError):
                return self.query(host, 'select 1')

        t.want(t.until(answers, 60), f'PostgreSQL does not answer: {self.log()}')
        self.query(host, 'create table commits (number bigint primary key)')
        self.run(host, 'pgbench', '--initialize', '--quiet')

    def log(self):
        return self.t.kubectl('logs', f'deployment/{self.name}', '--tail', '3')[1]

    def query(self, host, text):
        with contextlib.closing(Connection(host.address, self.port, 20)) as connection:
            return connection.query(text)

    def command(self, host, program, *arguments):
        return [programs() / program, '-h', host.address, '-p', str(self.port), '-U', 'postgres', *arguments, *(['postgres'] if program == 'pgbench' else [])]

    def run(self, host, program, *arguments):
        done = subprocess.run(self.command(host, program, *arguments), capture_output=True, text=True, timeout=120)
        self.t.want(done.returncode == 0, f'{program} exits with {done.returncode}: {done.stderr[-300:]}')
        return done.stdout

    @contextlib.contextmanager
    def load(self, host):
        """Runs pgbench at 30 transactions a second, until the block ends or its server is gone."""
        command = self.command(host, 'pgbench', '--no-vacuum', '--client', '2', '--rate', '30', '--time', '600')
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                yield
            finally:
                process.kill()

    def missing(self, host, commits):
        present = {int(number) for number, in self.query(host, 'select number from commits')}
        return [commit for commit in commits if commit.number not in present]

    def verify(self, host):
        """Checks the checksum of each page, which a base backup does, and that no transaction of pgbench is partial."""
        self.run(host, 'pg_basebackup', '--target', 'blackhole', '--wal-method', 'none', '--checkpoint', 'fast', '--no-manifest')
        balances = self.query(host, BALANCES)[0]
        self.t.want(len(set(balances)) == 1, f'the balances of pgbench differ: {balances}')


class Writer:
    """Commits ten numbered rows a second through the node port of a host, while the block runs."""

    def __init__(self, database, host):
        self.database = database
        self.host = host
        self.commits = []
        self.error = None
        self.is_over = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_over.set()
        self.thread.join()

    def run(self):
        while not self.is_over.wait(0.1):
            try:
                with contextlib.closing(Connection(self.host.address, self.database.port, 1)) as connection:
                    connection.socket.settimeout(3)
                    self.write(connection)
            except OSError as error:
                self.error = error

    def write(self, connection):
        while not self.is_over.wait(0.1):
            number = next(NUMBERS)
            rows = connection.query(f"insert into commits values ({number}) returning current_setting('cluster_name')")
            self.commits.append(Commit(number, time.time(), rows[0][0]))

    def on(self, host, since=0):
        return [commit for commit in self.commits if commit.node == host.name and commit.time > since]

    def wait_for(self, host, seconds=30, since=0):
        """Returns the first commit that the server on `host` has acknowledged after `since`."""
        t = self.database.t
        commits = t.until(lambda: self.on(host, since), seconds, 0.1)
        t.want(commits, commits or f'no commit on {host.name} after {seconds:.0f} s ({self.error}): {s.evidence(t, self.database.name)}')
        return commits[0]

    def longest_gap(self, since):
        """Returns the longest time without a commit, from `since` until now."""
        times = [since, *(commit.time for commit in self.commits if commit.time > since), time.time()]
        return max(later - earlier for earlier, later in zip(times, times[1:]))
