"""Maintenance by hand: the database is stopped and restarted, and a one-shot service is run again."""
from apps import support as a

expected = '`compose stop`, `start` and `restart` affect the named services, and `up` starts what is stopped and replaces nothing else'
PROJECT = '''
services:
  db: {image: "box:1", command: sleep 1000, restart: always, stop_grace_period: 1s, volumes: ["data:/data"]}
  seed:
    image: "box:1"
    command: sh -c "echo run >>/data/runs"
    volumes: ["data:/data"]
  web:
    image: "box:1"
    command: sleep 1000
    restart: always
    stop_grace_period: 1s
    depends_on: {db: {condition: service_started}, seed: {condition: service_completed_successfully}}
  worker: {image: "box:1", command: sleep 1000, stop_grace_period: 1s}
volumes: {data: }
'''


def phases(t, *services):
    """The phase of each pod of these services, also of those that are being deleted."""
    pods = t.api('GET', '/api/v1/namespaces/NS/pods')[1]['items']
    return {pod['metadata']['name']: pod['status']['phase'] for pod in pods if pod['metadata']['name'].split('-')[0] in services}


def check(t):
    def compose(*args):
        done = a.orlop(t, 'compose', *args)
        t.want(done.code == 0, f'{" ".join(args)}: {done}')
        return done.text

    a.image(t)
    a.project(t, PROJECT)
    a.deployed(t)
    web = a.names(t, 'web')

    compose('stop', 'db', 'worker')
    # The agent reports that a pod has ended, and deletes it a moment later.
    left = phases(t, 'db', 'worker')
    t.want(set(left.values()) <= {'Succeeded', 'Failed'}, f'after stop: {left}')
    t.want(t.until(lambda: not phases(t, 'db', 'worker'), 10), f'10 s after stop: {phases(t, "db", "worker")}')
    stopped = compose('ps', '-a', 'db')
    t.want('Stopped' in stopped, stopped)
    projects = compose('ls')
    t.want(f'{t.ns} ' in projects and 'exited(3)' in projects, projects)

    compose('start', 'worker')
    t.want(a.names(t, 'worker') and not a.names(t, 'db'), 'start worker has not started exactly that')
    compose('up', '-d')
    db = a.names(t, 'db')
    t.want(db, 'up has not started the database')

    compose('restart', 'db', 'seed')
    restarted = a.names(t, 'db')
    t.want(len(restarted) == 1 and restarted != db, f'before the restart {db}, after it {restarted}')

    compose('up', '-d')
    t.want(a.names(t, 'db') == restarted and a.names(t, 'web') == web, 'a pod was replaced without a change')
    runs = a.shell(t, 'db', 'wc -l </data/runs')
    t.want(runs == '2', f'the one-shot service has run {runs} times')
