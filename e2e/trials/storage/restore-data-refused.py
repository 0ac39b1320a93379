"""The node has no room for a second file. Later, the backup turns out to be damaged halfway; in longhorn #7069, the volume had been
deleted by then."""
import glob, os, subprocess

from storage import support as s

expected = 'a restore without room, or from a damaged backup, fails before it stops a pod, and leaves nothing behind'
own = True
MIB = 1 << 20


def is_refused(t, reason):
    pod = t.pod('db-0')['metadata']['uid']
    code, said = s.backup(t, 'restore-data', 'pvc/data-db-0', '-n', t.ns)
    t.want(code != 0 and reason in said and 'nothing was changed' in said, f'exit status {code}: {said}')
    t.want(t.pod('db-0')['metadata']['uid'] == pod and s.rows(t) == 'newer', f'the pod was stopped: {said}')

    files = glob.glob(t.cluster.folder + '/nodes/*/local-volumes/*')
    t.want(len(files) == 1, f'the node has {files}')
    t.want('restore has not finished' not in s.orlop(t, 'status')[1], 'the namespace stays locked')


def check(t):
    disk = t.work + '/data'
    subprocess.run(f"""set -e; mkdir -m 700 {disk}; truncate -s 600M {disk}.img; mkfs.ext4 -q -m 0 {disk}.img
        mount -o loop {disk}.img {disk}; rmdir {disk}/lost+found; chmod 700 {disk}""", shell=True, check=True)
    t.start()
    s.database(t, size='64Mi')
    t.exec('db-0', 'sh', '-c', 'head -c 30000000 /dev/urandom >/data/table; sync', timeout=60)
    s.must(t, s.backup(t, 'create'))
    t.exec('db-0', 'sh', '-c', 'echo newer >/data/rows; sync')

    # Volumes leave a tenth of the disk free. This leaves 15 MiB more.
    usage = os.statvfs(disk)
    with open(disk + '/filler', 'w') as filler:
        os.posix_fallocate(filler.fileno(), 0, (usage.f_bavail - usage.f_blocks // 10) * usage.f_frsize - 15 * MIB)
    is_refused(t, 'no room')
    os.unlink(disk + '/filler')

    largest = max(glob.glob(t.work + '/backups/data/*/*'), key=os.path.getsize)
    with open(largest, 'r+b') as pack:
        pack.seek(os.path.getsize(largest) // 2)
        pack.write(bytes(64))
    is_refused(t, 'cannot restore data-db-0')
