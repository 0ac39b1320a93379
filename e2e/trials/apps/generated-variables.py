"""A password with a longer name is not generated (coollabsio/coolify#4646), and a generated host replaces the chosen one
(coollabsio/coolify#11924)."""
from apps import support as a

expected = 'a template of Coolify gets a password and a route, and keeps them and its variables after compose down'
PROJECT = '''
services:
  web:
    image: box:1
    command: [sh, -c, 'echo $$SERVICE_URL_WEB_8000 > /data/index.html; exec httpd -f -p 8000 -h /data']
    restart: always
    stop_grace_period: 1s
    environment: [SERVICE_URL_WEB_8000, "PASSWORD=${SERVICE_PASSWORD_DB_ROOT}", "WORD=${WORD:?}"]
    volumes: ["data:/data"]
'''


def check(t):
    a.image(t)
    a.project(t, PROJECT)
    done = a.orlop(t, 'env', 'set', 'WORD=early')
    t.want(not done.code and 'does not exist' in done.text, done)

    a.deployed(t, '--host', a.host(t))
    first = a.shell(t, 'web', 'echo $WORD $PASSWORD')
    t.want(first.startswith('early ') and len(first) == len('early ') + 32, first)
    t.want(a.get(t) == (200, 'http://' + a.host(t)), a.get(t))

    done = a.deployed(t, env={'SERVICE_PASSWORD_DB_ROOT': 'mine'})
    t.want('shell is ignored' in done.text and a.shell(t, 'web', 'echo $WORD $PASSWORD') == first, done)

    done = a.orlop(t, 'compose', 'down')
    t.want(not done.code, done)
    a.deployed(t)
    second = a.shell(t, 'web', 'echo $WORD $PASSWORD $SERVICE_URL_WEB_8000')
    t.want(second == f'{first} http://{a.host(t)}', second)
