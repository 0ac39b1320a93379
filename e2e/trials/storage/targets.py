"""Not a case: places for backups. Each is a context manager that yields a `Target`.

`address` is where its server listens. Hosts of `operations.hosts` reach `network.prefix + '.254'`.
SFTP needs OpenSSH, and S3 needs the MinIO that `e2e/clients/prepare-backups` installs.
"""
import contextlib, itertools, os, shutil, socket, subprocess

from operations import hosts

PORTS = itertools.count(19000)
CLIENTS = os.environ.get('ORLOP_TEST_CLIENTS', os.path.join(os.path.dirname(__file__), '../../../target/clients'))
S3_ID = 'orlop-test'
S3_SECRET = 'secret-of-the-bucket'


def trials():
    return ()


class Target:
    """`location` is for --repository, and `folder` has the files. With `environment`, a laptop has access."""

    def __init__(self, t, location, folder, environment=None):
        self.t = t
        self.location = location
        self.folder = folder
        self.environment = environment or {}
        self.recovery_file = t.work + '/recovery.txt'

    def orlop(self, *args):
        """Exit status and output of a client command on a laptop with access."""
        environment = {**os.environ, 'KUBECONFIG': self.t.cluster.kubeconfig, **self.environment}
        done = subprocess.run([self.t.orlop, *args], env=environment, cwd=self.t.work, stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300)
        return done.returncode, done.stdout

    def enable(self, *args):
        return self.orlop('backup', 'enable', '--repository', self.location, '--recovery-file', self.recovery_file, *args)


def listens(address, port):
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


@contextlib.contextmanager
def server(t, name, command, is_ready, **options):
    with open(f'{t.work}/{name}.log', 'w') as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
    try:
        if not t.until(is_ready, 30):
            raise RuntimeError(f'{name} does not start: ' + open(log.name).read()[-300:])
        yield
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def directory(t, address=None):
    yield Target(t, t.work + '/backups', t.work + '/backups')


@contextlib.contextmanager
def sftp(t, address='127.0.0.1'):
    """An SSH server with the home directory `t.work/nas`. Only the laptop knows it, by the alias `nas`."""
    home = t.work + '/nas'
    port = next(PORTS)
    for folder in (home + '/.ssh', t.work + '/bin', '/run/sshd'):
        os.makedirs(folder, exist_ok=True)
    for name in ('host-key', 'personal-key'):
        subprocess.run(['ssh-keygen', '-q', '-t', 'ed25519', '-N', '', '-f', f'{t.work}/{name}'], check=True)
    shutil.copy(t.work + '/personal-key.pub', home + '/.ssh/authorized_keys')

    with open(t.work + '/ssh_config', 'w') as config:
        config.write(f'Host nas\nHostName {address}\nPort {port}\n'
                     f'Host *\nIdentityFile {t.work}/personal-key\nUserKnownHostsFile {t.work}/known_hosts\n'
                     'StrictHostKeyChecking accept-new\n')
    with open(t.work + '/bin/ssh', 'w') as wrapper:
        wrapper.write(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {t.work}/ssh_config "$@"\n')
    os.chmod(wrapper.name, 0o755)

    sshd = shutil.which('sshd', path=os.environ['PATH'] + ':/usr/sbin')
    command = [sshd, '-De', '-f/dev/null', f'-h{t.work}/host-key', f'-oListenAddress={address}:{port}', '-oPidFile=none',
               f'-oAuthorizedKeysFile={home}/.ssh/authorized_keys', '-oStrictModes=no', '-oUsePAM=no',
               '-oPasswordAuthentication=no', f'-oSubsystem=sftp internal-sftp -d {home}']
    with server(t, 'sshd', command, lambda: listens(address, port)):
        yield Target(t, f'sftp:nas:{home}/backups', home + '/backups', {'PATH': f'{t.work}/bin:{os.environ["PATH"]}'})


@contextlib.contextmanager
def s3(t, address='127.0.0.1'):
    minio = shutil.which('minio', path=f'{CLIENTS}/minio/bin:{os.environ["PATH"]}')
    if not minio:
        raise RuntimeError('needs MinIO; run e2e/clients/prepare-backups')

    # MinIO takes a directory for a bucket.
    os.makedirs(t.work + '/s3/bucket')
    port = next(PORTS)
    command = [minio, 'server', '--quiet', '--address', f'{address}:{port}', t.work + '/s3']
    settings = {'MINIO_ROOT_USER': S3_ID, 'MINIO_ROOT_PASSWORD': S3_SECRET, 'MINIO_UPDATE': 'off', 'MINIO_BROWSER': 'off'}
    credentials = {'AWS_ACCESS_KEY_ID': S3_ID, 'AWS_SECRET_ACCESS_KEY': S3_SECRET}

    def is_ready():
        return hosts.get(address, port, '/minio/health/cluster', host=address)[0] == 200

    with server(t, 'minio', command, is_ready, env={**os.environ, **settings}):
        yield Target(t, f's3:http://{address}:{port}/bucket/shop', t.work + '/s3/bucket/shop', credentials)


@contextlib.contextmanager
def silent_port(address='127.0.0.1'):
    """Yields a port that accepts connections, and never answers."""
    with socket.create_server((address, next(PORTS))) as listener:
        yield listener.getsockname()[1]


KINDS = {'directory': directory, 'sftp': sftp, 's3': s3}
