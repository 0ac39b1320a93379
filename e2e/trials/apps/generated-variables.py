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
    environment: [SERVICE_URL_WEB_8000, "PASSWORD=${SERVICE_PASSWORD_DB_ROOT}", "WORD=${WORD:?}", SERVICE_USER_DB]
    volumes: ["data:/data"]
'''


def check(t):
    a.image(t)
    a.project(t, PROJECT)
    done = a.orlop(t, 'env', 'set', 'WORD=early')
    t.want(done.code and 'does not exist' in done.text and '--yes' in done.text, done)
    done = a.orlop(t, 'env', 'set', 'WORD=early', '--yes')
    t.want(not done.code, done)

    a.deployed(t, '--host', a.host(t), env={'SERVICE_USER_DB': 'first'})
    first = a.shell(t, 'web', 'echo $WORD $PASSWORD')
    t.want(first.startswith('early ') and len(first) == len('early ') + 32, first)
    t.want(a.get(t) == (200, 'http://' + a.host(t)), a.get(t))

    done = a.deployed(t, env={'SERVICE_PASSWORD_DB_ROOT': 'mine'})
    t.want('shell is ignored' in done.text and a.shell(t, 'web', 'echo $WORD $PASSWORD') == first, done)
    t.want('No changes' in done.text, done)

    done = a.orlop(t, 'compose', 'down')
    t.want(not done.code, done)

    # A restored copy lacks the key too.
    t.api('DELETE', f'/api/v1/namespaces/NS/secrets/{t.ns}-hash-key')
    a.deployed(t, '--host', a.host(t), env={'SERVICE_PASSWORD_DB_ROOT': 'mine'})
    second = a.shell(t, 'web', 'echo $WORD $PASSWORD $SERVICE_URL_WEB_8000 $SERVICE_USER_DB')
    t.want(second == f'{first} http://{a.host(t)} first', second)

    a.write(t, '.env', 'SERVICE_USER_DB=second\n')
    done = a.deploy(t)
    t.want(done.code and 'changes SERVICE_USER_DB' in done.text, done)
    done = a.orlop(t, 'env', 'set', 'SERVICE_USER_DB=second')
    t.want(not done.code and a.shell(t, 'web', 'echo $SERVICE_USER_DB') == 'second', done)

    a.orlop(t, 'compose', 'down')
    t.api('DELETE', f'/api/v1/namespaces/NS/secrets/{t.ns}.variables')
    done = a.deploy(t, '--dry-run', env={'WORD': 'late'})
    t.want('no record of their passwords' in done.text, done)
