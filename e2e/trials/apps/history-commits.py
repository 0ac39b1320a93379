"""The history names the commit that each revision runs, also after a restart and a rollback."""
import subprocess

from apps import support as a

expected = 'each revision has its author; a restart has no commit, and a rollback has the one that it returns to'
PROJECT = 'services: {web: {image: "box:1", command: sleep %d, restart: always, stop_grace_period: 1s}}\n'


def check(t):
    def git(*args):
        identity = ['-c', 'user.name=Ann', '-c', 'user.email=ann@example.org']
        return subprocess.check_output(['git', *identity, *args], cwd=a.folder(t), text=True).strip()

    def run(*args):
        done = a.orlop(t, *args)
        t.want(done.code == 0, f'{" ".join(args)}: {done}')
        return done.text

    def revisions():
        return t.api('GET', f'/apis/orlop.dev/v1/namespaces/NS/apps/{t.ns}')[1]['status']['revisions']

    a.image(t)
    a.project(t, PROJECT % 1000)
    git('init', '-q')
    git('add', '.')
    git('commit', '-qm', 'Add the shop')
    first = git('rev-parse', 'HEAD')
    a.deployed(t)

    # Earlier revisions keep their commit: https://github.com/coollabsio/coolify/issues/6946
    git('commit', '-qm', 'Change nothing', '--allow-empty')
    second = git('rev-parse', 'HEAD')
    a.deployed(t)
    t.want(len(revisions()) == 1, 'a commit without a change has made a revision')

    a.project(t, PROJECT % 2000)
    a.deployed(t)

    # https://github.com/coollabsio/coolify/issues/9632
    run('compose', 'restart')

    # https://github.com/coollabsio/coolify/issues/1976
    run('rollout', 'undo', f'app/{t.ns}', '-n', t.ns, '--to-revision=1')
    run('rollout', 'status', f'app/{t.ns}', '-n', t.ns)

    commits = [revision.get('commit', {}).get('id') for revision in revisions()]
    t.want(commits == [first, second, None, first], f'the commits are {commits}')
    t.want(all(revision.get('author') for revision in revisions()), 'a revision has no author')
    history = run('rollout', 'history', f'app/{t.ns}', '-n', t.ns)
    t.want(f'{first[:7]} ' in history and f'{second[:7]}-dirty' in history, history)
