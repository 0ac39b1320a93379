"""Logins and their renewal on a laptop whose owner has arranged the kubeconfig and SSH."""
import json

from hosts import support

expected = ('a login and its renewal keep a symbolic link (k3d#1355), the owner of the file (minikube#5417) and the namespace of the context '
            '(oci-cli#1102), and work with a list in KUBECONFIG (kapp#4), in parallel (kubernetes#23964), and with RemoteCommand in the '
            'configuration of SSH (vscode-remote-release#481)')
own = True

FOLDER = '/var/lib/kube'
OTHER = {
    'apiVersion': 'v1',
    'kind': 'Config',
    'clusters': [{'name': 'work', 'cluster': {'server': 'https://192.0.2.1'}}],
    'users': [{'name': 'work', 'user': {'token': 'of-another-cluster'}}],
    'contexts': [{'name': 'work', 'context': {'cluster': 'work', 'user': 'work'}}],
}


def using(name):
    return f'--kubeconfig {FOLDER}/{name}'


def login(lab, name, flags=''):
    return f'login root@{lab.public["a"]} {using(name)} {flags}'


def view(lab, name, flags=''):
    return json.loads(lab.ok(f'config view --raw -o json {using(name)} {flags}'))


def user(lab, name, flags=''):
    """Returns the credentials of a context."""
    return view(lab, name, '--minify ' + flags)['users'][0]['user']


def is_link(lab):
    return lab.run('laptop', f'test -L {FOLDER}/link')[0] == 0


def remote_command(t, lab):
    options = '--ssh-option RequestTTY=force --ssh-option "RemoteCommand=tmux attach"'
    code, output = lab.orlop(login(lab, 'tmux', options), seconds=10)
    if code:
        yield f'login with RemoteCommand: {code}, {output[-80:]}'


def login_again(t, lab):
    lab.ok(login(lab, 'again'))
    lab.ok(f'config set-context --current --namespace shop {using("again")}')
    lab.ok(login(lab, 'again'))
    context = view(lab, 'again', '--minify')['contexts'][0]['context']
    if context.get('namespace') != 'shop':
        yield 'a second login drops the namespace of the context'


def login_through_link(t, lab):
    lab.must('laptop', f'cd {FOLDER}; cp other target; ln -s target link')
    lab.ok(login(lab, 'link'))
    if not is_link(lab):
        yield 'login replaces the link'
    if OTHER['users'][0] not in view(lab, 'link')['users']:
        yield 'login drops the user of another cluster'


def renew_plain(t, lab):
    before = user(lab, 'plain')
    lab.ok(f'get nodes {using("plain")}')
    if user(lab, 'plain') == before:
        yield 'one command after the rotation does not renew even a plain file'


def renew_through_link(t, lab):
    lab.must('laptop', f'ln -sf linked {FOLDER}/link')
    before = user(lab, 'linked')
    lab.ok(f'get nodes {using("link")}')
    if not is_link(lab):
        yield 'renewal replaces the link'
    elif user(lab, 'linked') == before:
        yield 'no renewal through a link'


def renew_as_root(t, lab):
    lab.must('laptop', f'chown 1000:1000 {FOLDER}/owned')
    lab.ok(f'get nodes {using("owned")}')
    seen = lab.must('laptop', f'stat -c "%u:%g %a" {FOLDER}/owned')
    if seen != '1000:1000 600':
        yield f"after `sudo orlop get`, the user's file is {seen}"


def renew_in_list(t, lab):
    before = user(lab, 'listed')
    lab.must('laptop', f'KUBECONFIG={FOLDER}/missing:{FOLDER}/other:{FOLDER}/listed {t.orlop} get nodes')
    if user(lab, 'listed') == before:
        yield 'no renewal in the last file of KUBECONFIG'
    if view(lab, 'other')['users'] != OTHER['users']:
        yield 'renewal changes the users of another file'


def renew_in_parallel(t, lab):
    contexts = ['--context one', '--context two']
    before = {context: user(lab, 'shared', context) for context in contexts}
    commands = [lab.command(f'get nodes {using("shared")} {context}') for context in contexts * 2]
    script = ''.join(f'({command} >/dev/null || echo FAILED) & ' for command in commands)
    output = lab.must('laptop', script + 'wait')
    if 'FAILED' in output:
        yield f'parallel commands: {output[-100:]}'

    for context in contexts:
        if user(lab, 'shared', context) == before[context]:
            yield f'parallel commands lose the renewal of {context}'
        if lab.orlop(f'get nodes {using("shared")} {context}')[0]:
            yield f'parallel commands break {context}'


def check(t):
    with support.lab(t, 'a=public laptop=home') as lab:
        lab.add('a')
        lab.must('laptop', f'mkdir {FOLDER}; cat >{FOLDER}/other', json.dumps(OTHER))
        for name in 'plain', 'linked', 'owned', 'listed':
            lab.ok(login(lab, name, '--name ' + name))
        for name in 'one', 'two':
            lab.ok(login(lab, 'shared', f'--name {name} --context {name}'))
        lab.ok('key rotate ca --wait')

        renewals = renew_plain, renew_as_root, renew_in_list, renew_in_parallel
        support.try_all(t, lab, *renewals, login_through_link, renew_through_link, login_again, remote_command)
