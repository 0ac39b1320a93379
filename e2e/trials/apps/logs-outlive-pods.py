"""A service crashes, fills a log file, is replaced and removed. Each of its lines is found once.

stern showed no lines of ended containers (stern/stern#36), repeated lines when it resumed (stern/stern#229), and stopped
at a rotation (stern/stern#287).
"""
from apps import support as a

expected = 'each line once and in order, through a crash, a rotation and a rollout, and none without `pods/log`'
# The filler is larger than the 10 MiB of one log file.
PROJECT = '''
services:
  web:
    image: "box:1"
    restart: always
    stop_grace_period: 1s
    command:
      - sh
      - -c
      - |
        echo mark-start-RELEASE
        until [ -e /tmp/crash ]; do sleep 0.2; done
        rm /tmp/crash
        yes $$(printf %04000d 0) | head -n 3000
        echo mark-crash
        exit 1
'''
MARKS = ['mark-start-1', 'mark-crash', 'mark-start-1', 'mark-start-2']


def marks(done):
    return [word for word in done.text.split() if word.startswith('mark-')]


def check(t):
    def search(*args):
        return a.orlop(t, 'logs', '-n', t.ns, '--grep', '^mark-', *args)

    def compose(*args):
        return a.orlop(t, 'compose', 'logs', '--grep', '^mark-', *args)

    a.image(t)
    a.project(t, PROJECT.replace('RELEASE', '1'))
    a.deployed(t)
    app = f'app/{t.ns}'
    pod = a.names(t, 'web')[0]
    follower = a.start(t, 'compose', 'logs', '-f', '--grep', '^mark-')
    try:
        a.shell(t, 'web', 'touch /tmp/crash')
        t.want(t.until(lambda: marks(search(app)) == MARKS[:3], 40, 1), search(app))
        a.project(t, PROJECT.replace('RELEASE', '2'))
        a.deployed(t)
        t.want(t.until(lambda: t.api('GET', '/api/v1/namespaces/NS/pods/' + pod)[0] == 404), 'the first pod remains')
    finally:
        followed = a.finish(follower, 2)
    t.want(marks(followed) == MARKS, f'followed: {followed.text}')

    done = search(app)
    t.want(done.code == 0 and marks(done) == MARKS, done.text)
    done = a.orlop(t, 'logs', '-n', t.ns, pod, '--tail', '2')
    t.want(marks(done) == MARKS[1:3], f'deleted pod: {done}')
    done = search(app, '--until', '1h')
    t.want(done.code == 0 and not marks(done), f'--until: {done}')
    done = search(app, '-c', 'wbe')
    t.want(done.code == 1 and 'choose one of: web' in done.text, f'unknown container: {done}')
    done = search(app, '-c', 'web', '--until', '2d')
    t.want(done.code == 0 and not marks(done), f'container without lines: {done}')

    # This user may read pods and Apps, but no logs.
    rules = [{'apiGroups': ['', 'orlop.dev'], 'resources': ['pods', 'apps'], 'verbs': ['get', 'list', 'watch']}]
    t.api('POST', '/apis/rbac.authorization.k8s.io/v1/namespaces/NS/roles', {'metadata': {'name': 'no-logs'}, 'rules': rules})
    t.kubectl('create', 'rolebinding', 'no-logs', '--role', 'no-logs', '--user', 'ann')
    t.want(t.until(lambda: 'pods/log' in search(app, '--as', 'ann').text, 10), search(app, '--as', 'ann'))
    done = search(pod, '--as', 'ann')
    t.want(done.code == 1 and not marks(done), f'without pods/log: {done}')

    done = a.orlop(t, 'compose', 'down')
    t.want(done.code == 0, done)
    t.want(marks(compose()) == MARKS, f'after down: {compose()}')
