"""The laptop loses its connection during a restore, again and again, and a scheduled backup saves the damaged data meanwhile. The
operator repeats the command, which names no backup."""
import os, random, subprocess, time

from storage import support as s

expected = 'a killed restore is a problem in `status`; repeating it restores the first backup, and keeps exactly the replaced data'
own = True
CLAIMS = ['data-db-0', 'data-files-0']


def is_locked(t):
    return 'backup.orlop.dev/restoring' in t.api('GET', '/api/v1/namespaces/NS')[1]['metadata'].get('annotations', {})


def kill_after(t, command, line, delay):
    """Runs a command, and kills it `delay` seconds after it has printed a line that begins like this."""
    environment = {**os.environ, 'KUBECONFIG': t.cluster.kubeconfig}
    process = subprocess.Popen([t.orlop, 'backup', *command, *s.repository(t)], env=environment, text=True,
                               stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    said = ''
    for printed in process.stderr:
        said += printed
        if printed.startswith(line):
            time.sleep(delay)
            break
    process.kill()
    t.want(process.wait() <= 0, f'the repeated command has failed: {said}')


def contents(t):
    return [t.exec(name + '-0', 'cat', '/data/rows')[1].strip() for name in ('db', 'files')]


def check(t):
    t.start()
    s.database(t)
    s.database(t, 'files')
    s.must(t, s.backup(t, 'create'))
    for name in 'db', 'files':
        t.exec(name + '-0', 'sh', '-c', 'echo damaged >/data/rows; sync')

    command = ['restore-data', '-n', t.ns, *(f'pvc/{claim}' for claim in CLAIMS)]
    kill_after(t, command, 'writing the data', 0)
    t.want(t.until(lambda: 'restore has not finished' in s.orlop(t, 'status')[1], 10, 1), s.orlop(t, 'status')[1])
    s.must(t, s.backup(t, 'create'))

    delays = [random.uniform(0, 1.5) for _ in range(6)]
    for delay in delays:
        if is_locked(t):
            kill_after(t, command, 'plan for', delay)
            t.want(set(contents(t)) != {'orders', 'damaged'}, f'pods run on old and new data; delays {delays}')
    if is_locked(t):
        code, said = s.backup(t, *command)
        t.want(code == 0, f'{said}; delays {delays}')
    t.want(contents(t) == ['orders'] * 2, f'{contents(t)}; delays {delays}')

    code, said = s.backup(t, *command)
    t.want(code != 0 and '--backup' in said, f'the backup with the damaged data is the default: {said}')

    kept = [s.kept(t, claim) for claim in CLAIMS]
    t.want(len(kept[0]) == 1 and kept[0] == kept[1], f'the kept files are {kept}; delays {delays}')
    s.must(t, s.orlop(t, 'volume', 'recover', *CLAIMS, '-n', t.ns, '--file', kept[0][0]))
    t.want(contents(t) == ['damaged'] * 2, f'the kept files have {contents(t)}; delays {delays}')
