"""Not a case: the hosts of operations/hosts.py, with distance, partitions, and a view of their replicas.

The cases themselves are on the bridge of the hosts. They reach each host without delay, also one that is cut off.
"""
import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from operations import hosts
from replicas import support as s

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[1] / 'networks'))
import disks  # noqa: E402

DISK_MIB = 2048
# Volumes have no lost+found, and the totals in the superblock are not in the journal.
HARMLESS = re.compile(r'^Pass \d|^/lost\+found not found|could be (narrower|shorter)|^Free (blocks|inodes) count wrong \(|^Fix\? no'
                      r'|(\.ext4|^orlop-thin): (\d+/\d+ files|\*+ WARNING)')
COUNTERS = '''table inet trial {
    chain received { type filter hook input priority -300; tcp sport 10251 counter; tcp dport 10251 counter; }
    chain sent { type filter hook output priority -300; tcp sport 10251 counter; tcp dport 10251 counter; }
}
'''


def trials():
    return ()


class Host(hosts.Host):
    # Command that runs the server and the agent.
    wrapper = ''
    # Bridge whose only uplink delays packets.
    distant_bridge = None

    def environment(self):
        return self.wrapper

    def boot(self):
        super().boot()
        if self.distant_bridge:
            hosts.sh(f'ip link set {self.link} master {self.distant_bridge}')
        return self

    def power_on(self):
        """Boots the host, and starts what was installed on it."""
        self.boot()
        if self in self.network.servers:
            self.start('server')
        self.start('agent')

    def power_off(self):
        """Also thaws a volume that was frozen at that moment: its writers could not be killed."""
        if not self.init or not self.disk:
            return super().power_off()

        image = self.root + '.img'
        with contextlib.ExitStack() as stack:
            file_systems = disks.open_file_systems(stack, image, self.init)
            hosts.sh(f'ip link del {self.link}')
            disks.discard_unsynced(file_systems[0])
            os.kill(self.init, signal.SIGKILL)

            def has_ended():
                disks.thaw(file_systems)
                return not os.path.exists(f'/proc/{self.init}')

            self.network.t.until(has_ended, 30, 0.05)

        self.init = None
        if not disks.release(image):
            raise RuntimeError(f'the disk of {self.name} is still in use')

    @contextlib.contextmanager
    def cut_off(self):
        """Drops the packets between this host and the others, also after a reboot."""
        rules = f'iifname {self.link} drop; oifname {self.link} drop;'
        table = f'table bridge {self.link} {{\nchain cut {{ type filter hook forward priority 0; {rules} }}\n}}\n'
        subprocess.run(['nft', '-f', '-'], input=table, text=True, check=True)
        try:
            yield
        finally:
            hosts.sh(f'nft delete table bridge {self.link}')

    def replication_bytes(self):
        """Returns the bytes on the port of the replicas, in both directions, since the first call."""
        listing = self.run('nft list table inet trial 2>/dev/null || { nft -f - && nft list table inet trial; }', stdin=COUNTERS)
        counts = re.findall(r'bytes (\d+)', listing)
        if not counts:
            raise RuntimeError(f'cannot count packets: {listing}')
        return sum(map(int, counts))

    def volumes(self):
        return Path(self.path(f'{self.agent_dir}/nodes/{self.name}/local-volumes'))

    @contextlib.contextmanager
    def copy_of_replica(self, claim):
        """Yields a copy of the replica of a claim, after the replay of its journal."""
        t = self.network.t
        # The servers may be electing a leader.
        volume = t.until(lambda: s.volume_of(t, claim))
        replica = self.volumes() / f'replicas/{volume}.ext4'
        t.want(replica.exists(), f'{self.name} has no replica, but {[it.name for it in self.volumes().rglob("*")]}')

        copy = f'{self.folder}/copy.ext4'
        subprocess.run(['cp', '--sparse=always', replica, copy], check=True)
        try:
            subprocess.run(['e2fsck', '-p', '-E', 'journal_only', copy], capture_output=True)
            yield copy
        finally:
            os.unlink(copy)

    def check_replica(self, claim='data'):
        """Runs `e2fsck`. The replica must not change meanwhile."""
        with self.copy_of_replica(claim) as copy:
            done = subprocess.run(['e2fsck', '-fn', copy], capture_output=True, text=True)
        problems = [line for line in done.stdout.splitlines() if line and not HARMLESS.search(line)]
        is_clean = 'Pass 5' in done.stdout and not problems
        self.network.t.want(is_clean, f'e2fsck says about the replica on {self.name}: {problems} {done.stderr}')

    def replica_row(self, claim='data'):
        with self.copy_of_replica(claim) as copy:
            # Pods see a directory of a thin volume, and the root of another one.
            commands = [['debugfs', '-R', f'cat {path}', copy] for path in ('/data/row', '/row')]
            return ''.join(subprocess.run(it, capture_output=True, text=True, errors='replace').stdout for it in commands).strip()

    def want_replica_row(self, row, claim='data', seconds=40):
        t = self.network.t
        has_row = t.until(lambda: self.replica_row(claim) == row, seconds, 1)
        t.want(has_row, has_row or f'the replica of {claim} lacks the row {row} after {seconds} s: {s.evidence(t, claim)}')


class Network(hosts.Network):
    def __init__(self, t, count, servers, disk):
        super().__init__(t, 0)
        self.hosts = [Host(self, number, disk) for number in range(1, count + 1)]
        self.servers = self.hosts[:servers]

    def named(self, roles):
        return [next(host for host in self.hosts if host.name == name) for name in roles]

    def add_distance(self, stack, milliseconds):
        """Gives each two hosts this round-trip time. A round trip passes the uplinks of both hosts twice."""
        ends = [host.link + end for host in self.hosts for end in 'ab']
        relay = subprocess.Popen([sys.executable, HERE / 'relay.py', str(milliseconds / 4000), *ends], stdout=subprocess.PIPE)
        stack.enter_context(relay)
        stack.callback(relay.kill)
        if not relay.stdout.readline():
            raise RuntimeError('cannot create TAP devices')

        for host in self.hosts:
            bridge = host.distant_bridge = host.link + 'd'
            hosts.sh(f'''set -e; ip link add {bridge} type bridge; ip link set {bridge} up; ip link set {host.link} master {bridge}
                ip link set {host.link}a master {bridge} up; ip link set {host.link}b master {self.bridge} up''')

    def wait_until_lost(self, host):
        self.t.want(self.t.until(lambda: self.ready(host) not in ('True', None), 70, 1), f'{host.name} stays ready')


@contextlib.contextmanager
def cluster(t, count, servers=1, disk=DISK_MIB, milliseconds=0):
    """Yields a network whose hosts all are nodes. The first ones also are servers, and the case talks to the very first."""
    common = t.cluster
    network = Network(t, count, servers, disk)
    with t.few, contextlib.ExitStack() as stack:
        stack.callback(setattr, t, 'cluster', common)
        for host in network.hosts:
            stack.callback(host.power_off)

        network.connect()
        if milliseconds:
            network.add_distance(stack, milliseconds)
        network.install(network.servers, network.hosts)
        yield network
