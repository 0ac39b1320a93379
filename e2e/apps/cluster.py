"""Three servers and a laptop in the lab of e2e/networks, with Pebble as the issuer of certificates."""
import ctypes
import http.client
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
LAB = HERE / '../networks/lab'
CACHE = Path(os.environ.get('XDG_CACHE_HOME', Path.home() / '.cache'))
PEBBLE = Path(os.environ.get('ORLOP_TEST_CLIENTS', HERE / '../../target/clients')) / 'pebble/pebble'
SERVERS = ['a', 'b', 'c']
NOBODY = 65534
CLONE_NEWNET = 0x40000000


def lab(*words):
    return subprocess.run([LAB, *map(str, words)], stdout=subprocess.PIPE, text=True, check=True).stdout


def base_image():
    """Returns the archive of the examples' base image, and makes it unless it is cached."""
    base = CACHE / 'orlop-apps/base.tar'
    if not base.exists():
        base.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run([HERE / 'make-base', base], check=True)
    return base


def eventually(check, seconds=120):
    """Returns the first result of `check` that is not an exception."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return check()
        except (AssertionError, OSError, ValueError, http.client.HTTPException, subprocess.CalledProcessError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


class Cluster:
    """The hosts of the lab in LAB_DIR. Commands and requests come from the laptop, and commands run without root."""

    def __init__(self, work):
        sys.path.insert(0, str(LAB.parent))
        import machines
        self.work, self.laptop = work, machines.enter('laptop')
        self.address = {row.split()[0]: row.split()[3] for row in lab('hosts').splitlines()[1:]}
        with open(f'/proc/{machines.init_pid("laptop")}/ns/net') as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0

    def start(self, pebble):
        lab('start', 'a', 'orlop', 'orlop', 'server')
        for host in SERVERS[1:]:
            token = [*'run a sh -c'.split(), 'orlop token create --for-server 2>/dev/null']
            lab('start', host, 'orlop', *eventually(lambda: lab(*token)).split())
        (self.work / 'kubeconfig').write_text(lab('run', 'a', 'cat', '/var/lib/orlop/kubeconfig'))
        os.chown(self.work / 'kubeconfig', NOBODY, NOBODY)
        self.use_server('a')
        eventually(lambda: self.ok('wait', '--for=condition=Ready', *(f'node/{host}' for host in SERVERS)))
        self.start_pebble(pebble)

    def start_pebble(self, program):
        address, file = self.address['laptop'], lambda name: str(self.work / name)
        subprocess.run(['openssl', 'req', '-x509', '-newkey', 'rsa:2048', '-nodes', '-subj', '/CN=pebble',
                        '-addext', f'subjectAltName=IP:{address}', '-addext', 'basicConstraints=CA:false',
                        '-keyout', file('pebble.key'), '-out', file('pebble.crt')], check=True, capture_output=True)
        (self.work / 'pebble.json').write_text(json.dumps({'pebble': {
            'listenAddress': f'{address}:14000', 'managementListenAddress': f'{address}:15000', 'httpPort': 80,
            'tlsPort': 443, 'certificate': file('pebble.crt'), 'privateKey': file('pebble.key'),
            'keyAlgorithm': 'ecdsa', 'retryAfter': {'authz': 1, 'order': 1}}}))
        shutil.copy(program, file('pebble'))
        lab('start', 'laptop', 'pebble', 'env', 'PEBBLE_VA_NOSLEEP=1', file('pebble'), '-config', file('pebble.json'))

        def root():
            context = ssl.create_default_context(cafile=file('pebble.crt'))
            connection = http.client.HTTPSConnection(address, 15000, context=context)
            connection.request('GET', '/roots/0')
            return connection.getresponse().read()
        (self.work / 'root.crt').write_bytes(eventually(root))
        self.ok('create', 'secret', 'generic', 'acme-issuer-default', '-n', 'kube-system', '--type=orlop.dev/acme',
                f'--from-literal=directory=https://{address}:14000/dir', f'--from-file=ca.crt={file("pebble.crt")}')

    def use_server(self, host):
        self.ok('config', 'set-cluster', self.ok('config', 'view', '-o', 'jsonpath={.clusters[0].name}'),
                f'--server=https://{self.address[host]}:6443')

    def add_name(self, name):
        """Lets the laptop and Pebble resolve a name to the first server."""
        lab('run', 'laptop', 'sh', '-c', f'echo {self.address["a"]} {name} >> /etc/hosts')

    def leader(self):
        return next(row.split()[1] for row in self.ok('member', 'list').splitlines() if ' yes ' in row)

    def kill(self, host):
        lab('run', host, 'sh', '-c', f'kill -9 "$(cat {os.environ["LAB_DIR"]}/{host}/orlop.pid)"')

    def restart(self, host):
        lab('start', host, 'orlop', 'orlop', 'server')

    def command(self, words, folder=None, **variables):
        variables |= {'HOME': self.work, 'KUBECONFIG': self.work / 'kubeconfig', 'SSL_CERT_FILE': self.work / 'root.crt'}
        return [*self.laptop, 'setpriv', f'--reuid={NOBODY}', f'--regid={NOBODY}', '--clear-groups', 'env',
                f'--chdir={folder or self.work}', *(f'{name}={value}' for name, value in variables.items()),
                'orlop', *map(str, words)]

    def run(self, *words, **options):
        return subprocess.run(self.command(words, **options), stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              timeout=1200)

    def ok(self, *words, **options):
        result = self.run(*words, **options)
        assert result.returncode == 0, f'orlop {words} exits with {result.returncode}:\n{result.stdout}{result.stderr}'
        return result.stdout

    def json(self, *words):
        return json.loads(self.ok('get', *words, '-o', 'json'))

    def request(self, host, path='/', name=None, port=443, body=None):
        """Returns status and body of a request to a node. With a name, the request uses TLS."""
        connection = http.client.HTTPConnection(name or self.address[host], timeout=30)
        connection.sock = socket.create_connection((self.address[host], port), timeout=30)
        try:
            if name:
                context = ssl.create_default_context(cafile=self.work / 'root.crt')
                connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
            connection.request('POST' if body else 'GET', path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()


class Load:
    """Requests at a fixed rate to a name, at each node in turn, until the `with` block ends. None waits for another."""

    def __init__(self, cluster, name, per_second=10):
        self.interval = 1 / per_second
        self.cluster, self.name, self.sent, self.failures, self.done = cluster, name, 0, [], threading.Event()
        self.thread = threading.Thread(target=self.send)

    def send(self):
        with ThreadPoolExecutor(max_workers=64) as pool:
            while not self.done.wait(self.interval):
                pool.submit(self.request, SERVERS[self.sent % len(SERVERS)])
                self.sent += 1

    def request(self, host):
        try:
            result = self.cluster.request(host, name=self.name)
        except Exception as error:
            result = None, repr(error)
        if result[0] != 200:
            self.failures.append((time.strftime('%X'), host, *result))

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.done.set()
        self.thread.join()
