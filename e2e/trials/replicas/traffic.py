"""What crosses the network while a volume is idle, and after restarts. A restart must not begin a full copy (longhorn#13914), and
neither must a reboot (longhorn#1940). A primary that reboots stays the primary (drbd#97)."""
import time

from replicas import machines, support as s

expected = 'an idle volume sends only confirmations and writes nothing; after a restart or a reboot, only changed blocks are sent'
own = True
FIND_POD = "pgrep -xf '/bin/sleep 86399'"
DATA_MIB = 40
# One MiB of changes, the journal, and hashes.
MAX_BYTES = 5 << 20
IDLE_SECONDS = 10
MAX_IDLE_BYTES = 8 << 10


def check(t):
    with machines.cluster(t, 3) as network:
        entry, primary, replica = network.hosts
        s.cordon(t, entry.name)
        primary.replication_bytes()
        s.start_app(t, primary.name, size='128Mi')
        s.write(t, 'first', DATA_MIB)
        s.protected(t)
        replica.want_replica_row('first')
        t.want(primary.replication_bytes() > DATA_MIB << 20, f'the first copy was counted as {primary.replication_bytes()} bytes')

        check_idle(t, primary, replica)
        for role, host in ('primary', primary), ('replica', replica):
            for how in 'TERM', 'KILL':
                before = primary.replication_bytes()
                host.stop('agent', how)
                write_without_agent(primary, f'{role}-{how}')
                host.start('agent')
                replica.want_replica_row(f'{role}-{how}')
                want_few(t, primary.replication_bytes() - before, f'SIG{how} for the agent of the {role}')

        for role, host, other in ('replica', replica, primary), ('primary', primary, replica):
            before = other.replication_bytes()
            host.power_off()
            host.power_on()
            t.want(t.until(lambda: primary.run(FIND_POD), 60, 1), f'the pod does not start: {s.evidence(t)}')
            write_without_agent(primary, f'{role}-reboot')
            replica.want_replica_row(f'{role}-reboot')
            want_few(t, other.replication_bytes() - before, f'a reboot of the {role}')

        t.want(s.protected(t) == (primary.name, replica.name), f'the roles have changed: {s.evidence(t)}')
        written = s.contents(t)
        s.move(t, replica.name)
        t.want(s.contents(t).split()[1] == written.split()[1], 'the replica had other data')


def write_without_agent(host, row):
    directory = '/proc/' + host.run(FIND_POD) + '/root/data'
    output = host.run(f'set -e; {s.write_script(directory, row, 1)}; echo written')
    host.network.t.want(output.endswith('written'), f'cannot write the row {row}: {output}')


def want_few(t, count, event):
    s.figure(t, f'{count >> 10} KiB after {event}; 1 of {DATA_MIB} MiB had changed')
    t.want(count <= MAX_BYTES, f'{count >> 10} KiB were sent after {event}')


def check_idle(t, primary, replica):
    def modification_times():
        directories = [it for host in (primary, replica) for it in (host.volumes(), *host.volumes().parent.glob('replica*'))]
        return {(str(path), path.stat().st_mtime_ns) for it in directories for path in (it, *it.rglob('*'))}

    # ext4 writes some metadata late, so the first periods may not be idle.
    for _ in range(4):
        times = modification_times()
        before = primary.replication_bytes()
        time.sleep(IDLE_SECONDS)
        count = primary.replication_bytes() - before
        written = [path.partition(t.work)[2] for path, _ in modification_times() - times]
        if count <= MAX_IDLE_BYTES and not written:
            break

    figures = f'idle for {IDLE_SECONDS} s: {count} bytes with headers; files written: {written or "none"}'
    s.figure(t, figures)
    t.want(count <= MAX_IDLE_BYTES and not written, figures)
    state = s.shown(t)
    t.want(state.get('state') == 'current', f'status shows an idle replica as {state}')
