"""A primary that is cut off still has clients on its side. Neither it nor its replica may seem healthy then (linstor-server#75)."""
import contextlib
import re
import time

from replicas import machines, postgres, support as s

own = True
# Time in which a host that has booted would serve.
BOOT_SECONDS = 25
# Longer than a lease.
OUTAGE_SECONDS = 40
MAX_GAP_SECONDS = 3


def trials():
    yield 'automatic', 'a primary that is cut off accepts no write once its replica does: with a dead agent, and after a reboot', automatic
    yield 'manual', 'a primary boots and serves without a server; after a failover, it stops at its first contact, and keeps its writes', manual
    yield 'undisturbed', 'with automatic failover, neither the loss of the quorum nor that of the replica interrupts the primary', undisturbed


@contextlib.contextmanager
def with_standby(t):
    """Yields three servers, and a database on the second one whose standby is the third."""
    with machines.cluster(t, 3, servers=3) as network:
        s.cordon(t, network.hosts[0].name)
        postgres.load_image(t, network.hosts[1:])
        database = postgres.Database(t, network.hosts[1], s.AUTOMATIC)
        s.protected(t, standby=True)
        yield network.hosts, database


def automatic(t):
    with with_standby(t) as ((entry, primary, replica), database):
        with postgres.Writer(database, primary) as inside, postgres.Writer(database, entry) as outside:
            inside.wait_for(primary)
            time.sleep(4)
            with primary.cut_off():
                cut = time.time()
                primary.stop('agent', 'KILL')
                # Otherwise something else than the lease has stopped the client.
                inside.wait_for(primary, 10, since=time.time())

                takeover = outside.wait_for(replica, 120).time
                time.sleep(3)
                last = inside.on(primary)[-1].time
                s.figure(t, f'the primary accepted writes for {last - cut:.1f} s, and its replica from {takeover - cut:.1f} s on')
                t.want(last < takeover, f'with a dead agent, both accept writes for {last - takeover:.1f} s')

                primary.power_off()
                primary.power_on()
                time.sleep(BOOT_SECONDS)
                t.want(not inside.on(primary, takeover), 'the former primary accepts writes after a reboot without a server')

            inside.wait_for(replica, 60)
            s.finding(t, 'ReplicaDiverged')
            t.want(not inside.on(primary, takeover), 'the former primary has accepted writes when it was connected again')

        missing = database.missing(replica, inside.on(replica) + outside.on(replica))
        t.want(not missing, f'the return of the former primary has cost {len(missing)} commits')


def manual(t):
    with machines.cluster(t, 2) as network:
        replica, primary = network.hosts
        postgres.load_image(t, network.hosts)
        database = postgres.Database(t, primary, s.REPLICATED)
        s.protected(t)

        with postgres.Writer(database, primary) as inside, postgres.Writer(database, replica) as outside:
            inside.wait_for(primary)
            time.sleep(5)
            with primary.cut_off():
                primary.power_off()
                booted = time.time()
                primary.power_on()
                first = inside.wait_for(primary, 60, since=booted)
                s.figure(t, f'without a server, the primary serves {first.time - booted:.1f} s after its boot')

                network.wait_until_lost(primary)
                is_shown = t.until(lambda: s.shown(t).get('state') in ('behind', 'unknown'), 20, 2)
                t.want(is_shown, f'status shows the replica of a lost primary as {s.shown(t)}')
                s.ok(t, f'volume failover {primary.name}')
                outside.wait_for(replica)

            t.want(t.until(lambda: network.ready(primary) == 'True', 60), f'{primary.name} does not return')
            contact = time.time()
            inside.wait_for(replica, 40)
            late = inside.on(primary, contact + MAX_GAP_SECONDS)
            t.want(not late, late and f'the former primary accepts writes {late[-1].time - contact:.1f} s after its first contact')

        # The kept file has the commits that the failover has lost.
        t.want(database.missing(replica, inside.on(primary)), 'the failover has lost nothing, so the host was not cut off')
        number = re.search(r'--file (\d+)', s.finding(t, 'ReplicaDiverged'))[1]
        s.ok(t, f'volume recover data -n {t.ns} --file {number}')
        with postgres.Writer(database, replica) as writer:
            t.want(t.until(lambda: writer.commits, 40), f'the kept file is not usable: {database.log()}')
        missing = database.missing(replica, inside.on(primary))
        t.want(not missing, f'the kept file lacks {len(missing)} commits')


def undisturbed(t):
    """Without a quorum, DRBD refuses to have a primary (drbd-reactor#1)."""
    with with_standby(t) as ((entry, primary, replica), database), postgres.Writer(database, primary) as writer:
        def want_no_gap(outage):
            started = time.time()
            time.sleep(OUTAGE_SECONDS)
            gap = writer.longest_gap(started)
            s.figure(t, f'without {outage}, the longest time between two commits is {gap:.1f} s')
            t.want(gap <= MAX_GAP_SECONDS, f'without {outage}, no commit for {gap:.1f} s: {writer.error}')

        writer.wait_for(primary)
        for host in primary, replica:
            host.stop('server', 'KILL')
        want_no_gap('a quorum')

        for host in primary, replica:
            host.start('server')
        t.want(t.until(lambda: s.orlop(t, 'get', 'nodes')[0] == 0, 60, 1), 'the quorum does not return')
        s.protected(t, standby=True)
        replica.power_off()
        want_no_gap('the host of the replica')

        state = s.shown(t)
        t.want(state.get('state') != 'current' and not state.get('isAutomatic'), f'status shows a lost replica as {state}')
        t.want(not database.missing(primary, writer.commits), 'commits are missing')
