"""A bad release has damaged a database and its uploads, while both keep writing. A restore that finds the volume in use must not skip
it (velero #10550), and nobody should have to scale workloads down by hand (longhorn #2429)."""
import json, re

from apps import support as a
from storage import support as s

expected = 'the claims of an App go back together, the command names the release of the backup, and one command undoes it'
own = True
# Each service writes a row all the time, and notes its graceful stop.
WRITER = """[sh, -c, "trap 'echo >/data/stopped; exit' TERM; while :; do echo row >>/data/log; sleep 0.1; done"]"""
PROJECT = f"""
services:
  db: {{image: "box:1", restart: always, command: {WRITER}, volumes: ["rows:/data"]}}
  web: {{image: "box:1", restart: always, command: {WRITER}, volumes: ["/data"], environment: {{RELEASE: "%s"}}}}
  migrate: {{image: "box:1", command: [sh, -c, "echo run >>/data/migrations"], volumes: ["rows:/data"]}}
  idle: {{image: "box:1", restart: always, stop_grace_period: 1s, command: [sleep, infinity],
          depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
volumes: {{rows: {{}}}}
"""


def states(t):
    return [a.shell(t, service, 'cat /data/state') for service in ('db', 'web')]


def set_state(t, state):
    for service in 'db', 'web':
        a.shell(t, service, f'echo {state} >/data/state; rm -f /data/stopped; sync')


def check(t):
    t.start()
    a.image(t)
    a.project(t, PROJECT % 'good')
    a.deployed(t)
    set_state(t, 'saved')
    s.must(t, s.backup(t, 'create'))
    a.project(t, PROJECT % 'bad')
    a.deployed(t)
    set_state(t, 'damaged')

    command = ['restore-data', f'app/{t.ns}', '-n', t.ns]
    said = s.must(t, s.backup(t, *command, '--dry-run', '-o', 'json'))
    plan = json.JSONDecoder().raw_decode(said[said.index('{'):])[0]
    t.want(len(plan['interruptions']) == 2 and len(plan['dataLoss']) == 2, plan)
    t.want('--to-revision 1' in ' '.join(plan['warnings']), plan['warnings'])
    t.want(states(t) == ['damaged'] * 2, 'the dry run has changed the data')

    code, said = s.backup(t, *command)
    t.want(code == 0 and states(t) == ['saved'] * 2, f'{states(t)} after exit status {code}: {said}')

    a.project(t, PROJECT % 'fixed')
    a.deployed(t)
    migrations = a.shell(t, 'db', 'cat /data/migrations').split()
    t.want(len(migrations) == 2, f'the migration has run {len(migrations)} times on the restored data')

    undo = re.search(r'`orlop (volume recover [^`]*)`', said)[1]
    s.must(t, s.orlop(t, *undo.split()))
    t.want(states(t) == ['damaged'] * 2, f'{states(t)} after {undo}')
    t.want(a.shell(t, 'db', 'ls /data/stopped') == '/data/stopped', 'the database was not stopped gracefully')
