"""Another program fills the disk of a node that has one volume, and the replica of another one (longhorn#10718)."""
from replicas import machines, support as s

expected = 'both volumes stay writable; the one on the full disk is still copied; the other replica is shown as behind, and catches up'
own = True


def check(t):
    with machines.cluster(t, 3, disk=1024) as network:
        entry, healthy, full = network.hosts
        s.cordon(t, entry.name)
        s.start_app(t, healthy.name, 'incoming', size='128Mi')
        # Disk pressure evicts other pods, with or without a replica.
        s.start_app(t, full.name, 'outgoing', priorityClassName='system-node-critical')
        for name, replica in ('incoming', full), ('outgoing', healthy):
            s.write(t, 'before', app=name)
            s.protected(t, name)
            replica.want_replica_row('before', name)

        full.run(f'fallocate -l 2G {full.root}/other-1; sleep 2; cp /dev/zero {full.root}/other-2; sync -f {full.root}')
        s.write(t, 'during', 16, 'incoming')
        s.write(t, 'during', 4, 'outgoing')
        healthy.want_replica_row('during', 'outgoing')

        is_shown = t.until(lambda: s.shown(t, 'incoming').get('state') in ('behind', 'unknown'), 40, 2)
        t.want(is_shown, f'status shows {s.shown(t, "incoming")}, and the replica has the row {full.replica_row("incoming")}')
        full.check_replica('incoming')
        t.want(full.replica_row('incoming') == 'before', 'the replica on the full disk has lost its last complete copy')

        s.write(t, 'after', app='incoming')
        full.run(f'rm {full.root}/other-*')
        full.want_replica_row('after', 'incoming', 60)
        s.protected(t, 'incoming')
