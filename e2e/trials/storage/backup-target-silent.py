"""The target accepts connections, and then says nothing (restic #954). A named pipe stands for a share that hangs."""
import concurrent.futures, os

from storage import support as s
from storage import targets

expected = 'with a silent SFTP server, S3 server or directory, a backup ends within 90 seconds, and says "timed out"'
own = True


def check(t):
    t.start(args=['--runtime', 'hollow'])

    def create(name, location, *flags):
        path = f'{t.work}/recovery-{name}'
        with open(path, 'w') as recovery:
            recovery.write(f'repository: {location}\nkey: {"ab" * 32}\nAWS_ACCESS_KEY_ID: a\nAWS_SECRET_ACCESS_KEY: b\n')
        return s.orlop(t, 'backup', 'create', '--recovery-file', path, *flags, seconds=90)

    share = t.work + '/share'
    s.must(t, create('directory', share, '--repository', share))
    os.remove(share + '/config')
    os.mkfifo(share + '/config')

    with targets.silent_port() as port, concurrent.futures.ThreadPoolExecutor() as pool:
        locations = [f'sftp://127.0.0.1:{port}//backups', f's3:http://127.0.0.1:{port}/bucket', share]
        for code, said in pool.map(create, ['sftp', 's3', 'directory'], locations):
            t.want(code == 1 and 'timed out' in said.splitlines()[-1], said)
