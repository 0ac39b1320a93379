"""Machines of a lab: hosts, routers and the internet. Each is a set of namespaces that ends with its process 1."""
import contextlib, glob, os, re, shlex, signal, stat, subprocess, sys, time

import disks

DIR = os.path.realpath(os.environ.get('LAB_DIR', '/var/tmp/orlop-lab'))
SOURCES = os.path.dirname(os.path.realpath(__file__))
SELF = [sys.executable, f'{SOURCES}/lab']
SYSTEMD = [sys.executable, f'{SOURCES}/systemd.py']
# Home directory of root on a host.
HOME = '/var/lib/root'

# Process 1 of each machine. It ignores SIGCHLD, so the kernel reaps orphans. User namespaces need one procfs without
# mounts on it: /run/proc.
INIT = '''set -e; read -r pid _ </proc/self/stat; mount -t proc proc /proc; hostname "$1"
if [ -d "$2/lib" ]; then
    for path in etc usr/local/bin; do
        mount -t overlay overlay -o "lowerdir=/$path,upperdir=$2/${path##*/},workdir=$2/${path##*/}.work" "/$path"
    done
    mount --bind "$2/lib" /var/lib; mount --bind "$2/log" /var/log; mount -t tmpfs tmpfs /run
    if [ -f "$2/disk" ]; then mount -t ext4 -o loop,noinit_itable "$2/disk" "$2/data"; fi
    cat /proc/sys/kernel/random/uuid >/run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
    mkdir -p /run/proc /run/systemd/system; mount -t proc proc /run/proc; mount --make-rshared /
fi
echo "$pid"; trap '' CHLD; exec sleep infinity >/dev/null 2>&1'''
# Runs a command, and keeps its process id in the file $0.
SUPERVISOR = '"$@" & echo $! >"$0"; wait $!; echo "exit status $?"; rm -f "$0"'


def fail(message):
    sys.exit(f'lab: {message}')


def read(path):
    with open(path, errors='replace') as file:
        return file.read()


def write(path, text):
    with open(path, 'w') as file:
        file.write(text)


def start_time(pid):
    try:
        fields = read(f'/proc/{pid}/stat').rpartition(')')[2].split()
    except OSError:
        return None
    return None if fields[0] == 'Z' else fields[19]


def init_pid(machine):
    """Returns process 1 of a machine, or None if it is off. The start time guards against reused ids."""
    try:
        pid, started = read(f'{DIR}/{machine}/init').split()
    except OSError:
        return None
    return pid if start_time(pid) == started else None


def power_on(machine):
    os.makedirs(f'{DIR}/{machine}', exist_ok=True)
    command = ['unshare', '--net', '--uts', '--ipc', '--mount', '--pid', '--fork', 'bash', '-c', INIT, 'init']
    init = subprocess.Popen([*command, machine, f'{DIR}/{machine}'], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                            stderr=open(f'{DIR}/{machine}/init.log', 'w'), text=True, start_new_session=True)
    pid = init.stdout.readline().strip() or fail(f'cannot start {machine}: {read(f"{DIR}/{machine}/init.log")}')
    write(f'{DIR}/{machine}/init', f'{pid} {start_time(pid)}')
    configure(machine, 'ip link set lo up; sysctl -qw net.ipv6.conf.default.accept_dad=0')


def power_off(machine, keep_unsynced=False):
    """Kills all processes of a machine, and removes its cgroups. `release_disk` must follow before it starts again."""
    pid = init_pid(machine)
    image = f'{DIR}/{machine}/disk'
    roots = record_cgroup_roots(machine, pid)

    with contextlib.ExitStack() as stack:
        file_systems = disks.open_file_systems(stack, image, pid) if pid and os.path.exists(image) else []
        # Before the processes end, because the kernel then unmounts their file systems, which syncs them.
        if file_systems and not keep_unsynced:
            disks.discard_unsynced(file_systems[0])
        if pid:
            os.kill(int(pid), signal.SIGKILL)
        while init_pid(machine):
            disks.thaw(file_systems)
            time.sleep(0.05)
        disks.thaw(file_systems)

    for root in roots:
        for top in glob.glob(f'/sys/fs/cgroup{root}') + glob.glob(f'/sys/fs/cgroup/*{root}'):
            subprocess.run(['find', top, '-depth', '-type', 'd', '-delete'], stderr=subprocess.DEVNULL)


def release_disk(host):
    """Waits until the kernel has unmounted the disk of a host that is off, if it has one."""
    image = f'{DIR}/{host}/disk'
    if os.path.exists(image) and not disks.release(image):
        fail(f'{image} is still in use; end the processes that have opened files of {host} from outside')


def record_cgroup_roots(machine, pid):
    """Returns the cgroups of all boots. They are recorded, because the disk of a host that is off cannot be read."""
    path = f'{DIR}/{machine}/cgroups'
    recorded = set(read(path).split()) if os.path.exists(path) else set()
    added = cgroup_roots(machine, pid) - recorded
    if added:
        with open(path, 'a') as file:
            print(*added, file=file)
    return recorded | added


def cgroup_roots(machine, pid):
    """Returns the cgroups that Orlop has created on a machine: those of its processes, and those named on its disk."""
    def roots(paths):
        found = set()
        for path in paths:
            try:
                found.update(re.findall(r'[:"](/orlop/[\w-][\w.-]*)/', read(path)))
            except OSError:  # The process has exited.
                pass
        return found

    processes = glob.glob(f'/proc/{pid}/root/proc/[0-9]*/cgroup') if pid else []
    directory = f'/proc/{pid}/root{DIR}/{machine}' if pid else f'{DIR}/{machine}'
    nodes = [path for name in ('data', 'lib') for path in glob.glob(f'{directory}/{name}/*/nodes/*/agent.json')]
    # The lab itself can run in a pod.
    return roots(processes + nodes) - roots(['/proc/self/cgroup'])


def enter(machine):
    pid = init_pid(machine) or fail(f'{machine} is off or does not exist; see `lab hosts`')
    path = '/usr/local/bin:' + os.environ['PATH'] + ':/usr/sbin:/sbin'
    return ['nsenter', f'--target={pid}', '--net', '--uts', '--ipc', '--mount', '--pid', f'--wdns={os.getcwd()}',
            'env', '-u', 'KUBECONFIG', f'HOME={HOME}', f'PATH={path}', f'LAB_DIR={DIR}']


def configure(machine, script, stdin=None):
    """Runs a script in only the network namespace of a machine, where the process ids of others are valid."""
    command = ['nsenter', f'--target={init_pid(machine)}', '--net', 'sh', '-ec', script]
    if subprocess.run(command, input=stdin, text=True).returncode:
        fail(f'cannot configure {machine}: {script}')


def create_disk(host, orlop, size):
    """Creates the files of a host. With a size, its data directories are on a file system of their own."""
    root = f'{DIR}/{host}'
    for path in 'etc/systemd/system etc.work bin bin.work lib/root log data/orlop data/orlop-agent'.split():
        os.makedirs(f'{root}/{path}')
    if size:
        disks.create(f'{root}/disk', size, f'{root}/data')
    # Cgroups are named after the real path of the data directory, so that must differ between hosts.
    for name in ('orlop', 'orlop-agent'):
        os.symlink(f'{root}/data/{name}', f'{root}/lib/{name}')
    if orlop:
        os.symlink(os.path.realpath(orlop), f'{root}/bin/orlop')
    # Hides what is installed on the real machine. For overlayfs, the character device 0:0 is a deleted file.
    os.setxattr(f'{root}/etc/systemd/system', 'trusted.overlay.opaque', b'y')
    for path in ['etc/orlop', 'etc/rc.local'] + ['bin/orlop'] * (not orlop):
        os.mknod(f'{root}/{path}', stat.S_IFCHR, 0)
    for name in ('systemctl', 'journalctl'):
        write(f'{root}/bin/{name}', f'#!/bin/sh\nexec {shlex.join([*SYSTEMD, name])} "$@"\n')
        os.chmod(f'{root}/bin/{name}', 0o755)
    write(f'{root}/etc/passwd', re.sub(r'(?m)^(root(:[^:]*){4}):[^:]*', rf'\1:{HOME}', read('/etc/passwd')))
    for name, text in {'hostname': host, 'machine-id': os.urandom(16).hex(), 'resolv.conf': 'nameserver 192.0.2.53',
                       'hosts': f'127.0.0.1 localhost {host}\n::1 localhost'}.items():
        write(f'{root}/etc/{name}', text + '\n')


def start(machine, name, *command):
    prefix, path = enter(machine), f'{DIR}/{machine}/{name}'
    with open(f'{path}.log', 'a') as log_file:
        subprocess.Popen([*prefix, 'sh', '-c', SUPERVISOR, f'{path}.pid', *command], stdin=subprocess.DEVNULL,
                         stdout=log_file, stderr=log_file, start_new_session=True)
