"""The host of a busy database loses power, again and again. Its pod must not stay Terminating (longhorn#5937), and the host that
returns must not leave two copies that disagree (hwameistor#332)."""
import datetime
import os
import random
import re
import time

from replicas import machines, postgres, support as s

expected = ('after each power cut, the database answers within 90 s, lacks at most 10 s of commits, and is intact; an event says '
            'from when; the former primary keeps its file, and becomes the standby')
own = True
ROUNDS = int(os.environ.get('ORLOP_TRIAL_POWER_CUTS', 2))
MAX_OUTAGE_SECONDS = 90
MAX_LOSS_SECONDS = 10


def check(t):
    with machines.cluster(t, 3, servers=3, milliseconds=20) as network:
        # The first host never loses power, so that the clients have one address.
        entry, *others = network.hosts
        s.cordon(t, entry.name)
        postgres.load_image(t, others)
        database = postgres.Database(t, others[0], s.AUTOMATIC)

        results = [run_round(t, network, database, number) for number in range(1, ROUNDS + 1)]
        outages, losses = zip(*results)
        s.figure(t, f'{ROUNDS} power cuts: away for at most {max(outages):.1f} s, at most {max(losses):.1f} s of commits lost')
        s.protected(t, standby=True, seconds=120)


def run_round(t, network, database, number):
    """Returns the seconds for which the database was away, and those whose commits are missing."""
    entry = network.hosts[0]
    primary, replica = network.named(s.protected(t, standby=True, seconds=120))
    earlier_events = s.events(t, 'data', 'reason', 'FailedOver')

    with postgres.Writer(database, entry) as writer:
        with database.load(primary):
            writer.wait_for(primary)
            # Longer than the permitted loss, and at any moment between two copies.
            time.sleep(MAX_LOSS_SECONDS + random.uniform(1, 4))
            cut = time.time()
            primary.power_off()

        # The replica has applied what it had got, and is not yet in use.
        time.sleep(5)
        replica.check_replica()
        outage = writer.wait_for(replica, cut + MAX_OUTAGE_SECONDS + 30 - time.time()).time - cut
    primary.power_on()

    missing = database.missing(replica, writer.commits)
    loss = max(0, cut - missing[0].time) if missing else 0
    since = announced_time(t, earlier_events)
    s.figure(t, f'round {number}: away for {outage:.1f} s; {len(missing)} commits of {loss:.1f} s lost; the event says {cut - since:.1f} s')

    t.want(outage <= MAX_OUTAGE_SECONDS, f'round {number}: away for {outage:.1f} s')
    t.want(loss <= MAX_LOSS_SECONDS, f'round {number}: {loss:.1f} s of commits are missing')
    if missing:
        t.want(missing == [it for it in writer.on(primary) if it.number >= missing[0].number], f'not the last commits are missing: {missing}')
        t.want(since <= missing[0].time, f'the event names a time {since - missing[0].time:.2f} s after the first missing commit')
    database.verify(replica)

    s.delete_kept_file(t)
    return outage, loss


def announced_time(t, earlier_events):
    messages = t.until(lambda: [it for it in s.events(t, 'data', 'reason', 'FailedOver') if it not in earlier_events], 20)
    found = re.search(r'since (\d{4}-\S+)Z', ' '.join(messages))
    t.want(found, f'no event FailedOver has a time: {messages}')
    return datetime.datetime.fromisoformat(found[1] + '+00:00').timestamp()
