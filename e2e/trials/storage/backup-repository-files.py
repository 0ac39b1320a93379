"""Something else than Orlop has changed the files of the repository."""
import glob, os, re

from storage import support as s
from storage import targets

own = True


def foreign(t):
    """A file manager has left .DS_Store in each folder of the share (rest-server #219). Old backups must still expire (k3s #10292)."""
    t.start(args=['--runtime', 'hollow'])
    with targets.directory(t) as target:
        s.must(t, target.enable())
        first = times(t)
        for folder, _, _ in os.walk(target.folder):
            with open(folder + '/.DS_Store', 'wb') as out:
                out.write(b'\0\0\0\1Bud1')

        code, said = s.orlop(t, 'backup', 'verify')
        t.want(code == 0, said)
        code, said = target.enable('--schedule', '@every 5s', '--keep', '1')
        t.want(code == 0, said)

        def has_expired():
            now = times(t)
            events = s.orlop(t, 'get', 'events', '-n', 'kube-system')[1]
            return 'BackupCreated' in events and len(now) == 1 and now != first
        t.want(t.until(has_expired, 30, 1), f'{times(t)}: {s.section(t, "backups")}')


def times(t):
    """When the backups in the repository were made."""
    return re.findall(r'\S+\dZ(?= )', s.must(t, s.orlop(t, 'backup', 'list')))


def truncated(t):
    """A file with the data of a volume has lost its second half (restic #3082). The guide says that a backup notices missing data."""
    t.start()
    s.database(t)
    s.must(t, t.exec('db-0', 'sh', '-c', 'head -c 4194304 /dev/urandom >/data/table; sync'))
    s.must(t, s.backup(t, 'create'))
    pack = max(glob.glob(t.work + '/backups/data/*/*'), key=os.path.getsize)
    os.truncate(pack, os.path.getsize(pack) // 2)

    code, said = s.backup(t, 'verify')
    t.want(code != 0 and 'data-db-0' in said, f'verify ended with {code}: {said}')

    # A backup that fails has noticed it too.
    if s.backup(t, 'create')[0] == 0:
        code, said = s.backup(t, 'restore-data', 'pvc/data-db-0', '-n', t.ns, '--to-claim', 'copy')
        t.want(code == 0, f'the next backup has succeeded, and cannot be restored: {said}')


def trials():
    yield 'foreign', 'files of other programs stop neither the verification, nor the schedule, nor the deletion of old backups', foreign
    yield 'truncated', 'the verification names the volume, and no later backup succeeds without the missing data', truncated
