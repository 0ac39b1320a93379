"""Two equal databases on one node, of which one has a replica, get the full load in turns."""
import os
import re
import time
from pathlib import Path

from replicas import machines, postgres, support as s

expected = 'with a replica, pgbench reaches 0.9 of its rate without one, and no transaction takes longer than 1 s'
own = True
ROUNDS = int(os.environ.get('ORLOP_TRIAL_PGBENCH_ROUNDS', 3))
SECONDS = 9


def check(t):
    with machines.cluster(t, 2, disk=0) as network:
        host = network.hosts[1]
        postgres.load_image(t, [host])
        plain = postgres.Database(t, host, {}, 'plain', postgres.PORT + 1)
        replicated = postgres.Database(t, host, s.REPLICATED)
        s.protected(t)

        rates = {plain: [], replicated: []}
        longest = {plain: 0, replicated: 0}
        for number in range(ROUNDS):
            for database in (plain, replicated) if number % 2 else (replicated, plain):
                rate, seconds = measure(t, database, host)
                rates[database].append(rate)
                longest[database] = max(longest[database], seconds)
                if database is replicated:
                    # A replica that falls behind would cost less than one that works.
                    state = s.shown(t)
                    t.want(state.get('state') == 'current', f'under load, status shows {state}')
                    # The last copy must not slow the other database down.
                    time.sleep(3)

        ratio = sum(rates[replicated]) / sum(rates[plain])
        figures = (f'{rates[replicated]} tps with a replica, {rates[plain]} without: {ratio:.2f}; '
                   f'the longest transaction took {longest[replicated]:.2f} s, and {longest[plain]:.2f} s without')
        s.figure(t, figures)
        t.want(ratio >= 0.9 and longest[replicated] <= 1, figures)


def measure(t, database, host):
    """Returns the transactions per second, and the seconds of the longest one."""
    output = database.run(host, 'pgbench', '--no-vacuum', '--skip-some-updates', '--client', '4', '--time', str(SECONDS),
                          '--log', '--log-prefix', t.work + '/latencies')
    log, = Path(t.work).glob('latencies.*')
    microseconds = max(int(line.split()[2]) for line in log.read_text().splitlines())
    log.unlink()
    return int(re.search(r'tps = (\d+)', output)[1]), microseconds / 1e6
