"""One byte of a volume's data changes in the repository. Later backups reuse that data without reading it (restic #4801)."""
import contextlib, glob, http.server, os, threading

from storage import support as s
from storage import targets

expected = 'a scheduled verification finds damaged data and sends an alert, and its advice ends the problem'
own = True


@contextlib.contextmanager
def alerts(t):
    """Yields the messages that a receiver of alerts has got."""
    messages = []

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            messages.append(self.rfile.read(int(self.headers['content-length'])).decode())
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(('127.0.0.1', 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        s.must(t, s.orlop(t, 'create', 'secret', 'generic', 'orlop-alerts', '-n', 'kube-system', '--from-literal=delay-seconds=10',
                          f'--from-literal=webhook=http://127.0.0.1:{receiver.server_port}/'))
        yield messages
        receiver.shutdown()


def flip_byte(path):
    os.chmod(path, 0o600)
    with open(path, 'r+b') as pack:
        pack.seek(os.path.getsize(path) // 2)
        byte = pack.read(1)[0]
        pack.seek(-1, os.SEEK_CUR)
        pack.write(bytes([byte ^ 1]))


def is_verified(t):
    section = s.section(t, 'backups')
    return 'last verified' in section['summary'] and section['health'] == 'healthy'


def why(t):
    return s.orlop(t, 'why', 'backup/schedule')[1]


def check(t):
    t.start()
    s.database(t)
    t.want(t.exec('db-0', 'sh', '-c', 'head -c 3000000 /dev/urandom >/data/table; sync')[0] == 0, 'cannot write')

    with targets.directory(t) as target, alerts(t) as messages:
        s.must(t, target.enable('--schedule', '@yearly', '--verify-interval', '5s'))
        t.want(t.until(lambda: is_verified(t), 60, 1), s.section(t, 'backups'))

        pack = max(glob.glob(target.folder + '/data/*/*'), key=os.path.getsize)
        flip_byte(pack)
        t.want(t.until(lambda: 'cannot be restored' in why(t), 60, 1), why(t))
        t.want('data-db-0' in why(t) and s.health(t, 'backups') == 'problem', why(t))
        t.want(t.until(lambda: any('cannot be restored' in text for text in messages), 100, 1), f'no alert: {messages}')

        # A longer interval leaves the rest to the commands.
        said = s.must(t, target.enable('--verify-interval', '168h'))
        t.want('may reuse damaged data' in said, said)
        code, said = s.orlop(t, 'backup', 'verify', '--latest')
        t.want(code != 0 and 'data-db-0' in said, said)

        flip_byte(pack)
        s.must(t, s.orlop(t, 'backup', 'verify', '--latest'))
        t.want(is_verified(t), s.section(t, 'backups'))

        flip_byte(pack)
        s.orlop(t, 'backup', 'verify', '--latest')
        t.want('orlop backup enable --repository LOCATION --recovery-file FILE' in why(t), why(t))
        s.must(t, target.orlop('backup', 'enable', '--repository', t.work + '/new', '--recovery-file', t.work + '/new.txt'))
        t.want(t.until(lambda: is_verified(t), 60, 1), s.section(t, 'backups'))
