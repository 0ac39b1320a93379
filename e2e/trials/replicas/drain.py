"""Both nodes of a busy database are drained in turn, as for a kernel update. That must not copy the volume again (longhorn#5495)."""
import time

from replicas import machines, postgres, support as s

expected = '`orlop drain` and `kubectl drain` lose no commit, the database is away for at most 10 s, and the drained node keeps a replica'
own = True
# A full copy would send at least this much.
RANDOM_MIB = 40


def check(t):
    with machines.cluster(t, 2) as network:
        entry = network.hosts[0]
        postgres.load_image(t, network.hosts)
        database = postgres.Database(t, network.hosts[1], s.REPLICATED)
        s.shell(t, 'data', s.write_script('/data', 'incompressible', RANDOM_MIB))
        s.protected(t)
        entry.want_replica_row('incompressible')

        for program, run in ('orlop', lambda *words: s.orlop(t, *words)), ('kubectl', lambda *words: t.kubectl(*words, timeout=90)):
            primary, replica = network.named(s.protected(t))
            before = primary.replication_bytes()
            with postgres.Writer(database, entry) as writer, database.load(primary):
                started = writer.wait_for(primary).time
                time.sleep(3)
                code, *output = run('drain', primary.name, '--ignore-daemonsets')
                t.want(code == 0, f'{program} drain exits with {code}: {output}')
                writer.wait_for(replica, 60)
                gap = writer.longest_gap(started)

            s.protected(t, replica=primary.name)
            sent = primary.replication_bytes() - before
            missing = database.missing(replica, writer.commits)
            figures = f'{program} drain: away for {gap:.1f} s; {len(missing)} of {len(writer.commits)} commits lost; {sent >> 10} KiB sent'
            s.figure(t, figures)
            t.want(gap <= 10 and not missing and sent < RANDOM_MIB << 20, figures)
            database.verify(replica)
            s.cordon(t, primary.name, False)

        t.want(s.events(t, 'data', 'reason', 'SwitchedOver'), 'no event SwitchedOver')
        t.want(not s.events(t, 'data', 'reason', 'FailedOver'), 'an event says that writes may be missing')
