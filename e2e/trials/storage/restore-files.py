"""Contents of a volume that other products have not brought back. A backup covers the whole cluster, so each case has its own."""
from storage import support as s

own = True
LISTING = r'''
find . -name lost+found -prune -o -exec stat -c '%n %F %u:%g %a' {} + | sort
find . -name lost+found -prune -o -type f -exec stat -c '%n %s %h %Y' {} + | sort
find . -name lost+found -prune -o -type f -exec md5sum {} + | sort
find . -name lost+found -prune -o -type l -exec readlink {} \; | od -c
'''


def shell(t, script):
    code, output, errors = t.exec('db-0', 'sh', '-ec', f'cd /data\n{script}\nsync')
    return s.must(t, (code, output + errors)).strip()


def back_up(t):
    code, said = s.backup(t, 'create')
    t.want(code == 0, said)


def restore(t):
    code, said = s.backup(t, 'restore-data', 'pvc/data-db-0', '-n', t.ns)
    t.want(code == 0, said)


def comes_back(t, script, damage):
    """Saves what `script` makes of a new volume, and restores it after `damage`."""
    t.start()
    s.database(t)
    shell(t, script)
    before = set(shell(t, LISTING).splitlines())
    back_up(t)
    code, said = s.backup(t, 'verify')
    t.want(code == 0, said)

    shell(t, damage)
    restore(t)
    after = set(shell(t, LISTING).splitlines())
    t.want(after == before, f'lost {sorted(before - after)}, new {sorted(after - before)}')


def owners(t):
    """A database has taken the root of its volume at its first start, and never does so again (velero #4388, #9399)."""
    script = '''
        mkdir shared
        chown 70000:70001 . rows shared
        chmod 700 .
        chmod 4750 rows
        chmod 3770 shared
    '''
    comes_back(t, script, damage='chown -R 0:0 .; chmod 755 . rows shared')


def odd_files(t):
    """A link's target is not UTF-8 (restic #3311), and a time is far in the future (restic #2174)."""
    script = r'''
        echo latin >"$(printf 'caf\351')"
        echo literal >'caf\xe9'
        echo lines >"$(printf 'two\n"lines"')"
        ln -s "$(printf '../\355\246\361')" link
        ln rows same-rows
        mkfifo pipe
        touch -t 220001010000 future
        touch -t 196001010000 past
    '''
    comes_back(t, script, damage='rm caf* two* link same-rows pipe future past')


def empty(t):
    """The volume is empty in the newest backup (volsync #1181), and has files at the restore (volsync #555)."""
    t.start()
    s.database(t)
    back_up(t)
    shell(t, 'rm rows')
    back_up(t)
    shell(t, 'echo later >later')

    restore(t)
    left = set(shell(t, 'ls -A').split()) - {'lost+found'}
    t.want(not left, f'the volume has {sorted(left)}')


def full(t):
    """The volume is full (velero #2812), and has a sparse file that is larger than itself (restic #79)."""
    script = '''
        for block in 0 1024 2048 3072 4096 5120 6144 7168 8192; do
            dd if=/dev/urandom of=sparse bs=4096 count=1 seek=$block conv=notrunc
        done
        dd if=/dev/urandom of=large bs=65536 count=1024 || true
        sync
        dd if=/dev/urandom of=rest bs=1024 count=4096 || true
    '''
    comes_back(t, script, damage='rm large sparse')


def same_time(t):
    """A program changes a file, and keeps its size and its modification time (restic #2179)."""
    t.start()
    s.database(t)
    shell(t, 'touch -t 202001010000 rows')
    back_up(t)
    shell(t, 'echo ORDERS >rows; touch -t 202001010000 rows')
    back_up(t)
    shell(t, 'echo damage >rows')

    restore(t)
    t.want(s.rows(t) == 'ORDERS', f'the volume has {s.rows(t)!r}')


def expanded(t):
    """The claim was expanded after the backup. The file system must not go back to its previous size (longhorn #1378)."""
    t.start()
    s.database(t)
    back_up(t)
    patch = '{"spec": {"resources": {"requests": {"storage": "128Mi"}}}}'
    s.must(t, t.kubectl('patch', 'pvc', 'data-db-0', '-p', patch))
    # Without CAP_SYS_RESOURCE, a file system grows only when it is mounted.
    t.until(lambda: 'Resiz' in t.kubectl('get', 'pvc', 'data-db-0', '-o', 'jsonpath={.status}')[1], 10)
    s.must(t, t.kubectl('delete', 'pod', 'db-0'))
    t.until(lambda: s.rows(t) == 'orders', 60, 1)

    def mebibytes():
        return int(shell(t, 'df -Pm .').splitlines()[-1].split()[1])
    if not t.until(lambda: mebibytes() > 64, 90, 1):
        raise RuntimeError('the volume is not expanded')
    shell(t, 'echo damage >rows')

    restore(t)
    t.want(s.rows(t) == 'orders', f'the volume has {s.rows(t)!r}')
    t.want(t.until(lambda: mebibytes() > 64, 15, 1), f'the file system has {mebibytes()} MiB')


def trials():
    yield 'owners', 'owners and modes come back, also those of the root directory', owners
    yield 'odd-files', 'names, links and times come back as they were', odd_files
    yield 'empty', 'a volume that was empty in the backup is empty after the restore', empty
    yield 'full', 'the files of a full volume fit into it again', full
    yield 'same-time', 'a backup reads each file that has changed', same_time
    yield 'expanded', 'a claim that is larger than in the backup keeps its size', expanded
