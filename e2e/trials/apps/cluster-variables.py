"""Variables that were saved in the platform are lost in the next deployment (coollabsio/coolify#8885), or do not reach
the container (coollabsio/coolify#3532)."""
from apps import support as a

expected = 'variables in the cluster reach their services, win over a local file, and return with a rollback'
PROJECT = '''
services:
  web: {image: "box:1", command: [sleep, "${TIME:-900}"], restart: always, stop_grace_period: 1s, environment: ["URL=db://${WORD}"]}
  other: {image: "box:1", command: [sleep, "900"], restart: always, stop_grace_period: 1s}
'''


def env(t, *args):
    return a.orlop(t, 'env', '-p', t.ns, *args, checkout='elsewhere')


def has_word(t, word):
    return t.until(lambda: a.shell(t, 'web', 'echo $URL') == 'db://' + word, 20)


def check(t):
    a.image(t)
    for checkout in ('work', 'colleague'):
        a.project(t, PROJECT, checkout=checkout)
        a.write(t, '.env', f'WORD={checkout}\n', checkout=checkout)
    a.deployed(t)
    other = a.names(t, 'other')

    done = a.deploy(t, checkout='colleague')
    t.want(done.code and 'WORD' in done.text and 'env set --from-file' in done.text, done)

    done = env(t, 'set', 'WORD=a$b')
    t.want(not done.code and 'has succeeded' in done.text and has_word(t, 'a$b'), done)
    t.want(a.names(t, 'other') == other, 'a service without the variable was replaced')
    t.want('a$b' not in env(t, 'list').text, 'the list shows a value')
    t.want('a$b' in env(t, 'list', '--show-values').text, 'the list lacks the value')

    done = a.deploy(t, checkout='colleague')
    t.want(not done.code and 'No changes' in done.text and 'WORD is ignored' in done.text, done)

    done = a.orlop(t, 'compose', 'logs', '--since', '1h', '--until', '2h')
    t.want(done.code and 'later than' in done.text, done)

    done = env(t, 'set', 'TIME=800')
    t.want(done.code and '--stage' in done.text, done)

    done = a.orlop(t, 'rollout', 'undo', f'app/{t.ns}', '-n', t.ns)
    t.want(not done.code and has_word(t, 'work'), done)
    t.want('WORD' not in env(t, 'list').text, 'the rollback has kept the variable')
