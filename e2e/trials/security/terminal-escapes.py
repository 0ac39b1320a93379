import os, pty, subprocess

expected = 'control characters in logs, objects and errors never reach a terminal, and a pipe gets data unchanged (CVE-2021-25743)'

CLEAR = '\x1b[2J'
ESCAPED = '^[[2J'


def command(t, arguments):
    return [t.orlop, *arguments, '--kubeconfig', t.cluster.kubeconfig, '-n', t.ns]


def on_terminal(t, arguments):
    """What a command prints to a terminal. It must fit the terminal's buffer."""
    reader, writer = pty.openpty()
    try:
        subprocess.run(command(t, arguments), stdin=subprocess.DEVNULL, stdout=writer, stderr=writer, timeout=30)
        os.write(writer, b'end\n')
        printed = b''
        while not printed.endswith(b'end\r\n'):
            printed += os.read(reader, 4096)
        return printed.decode()
    finally:
        os.close(reader)
        os.close(writer)


def check(t):
    container = {'name': 'main', 'image': 'trials/base:1', 'command': ['echo', CLEAR]}
    t.api('POST', '/api/v1/namespaces/NS/pods', {'metadata': {'name': 'a'}, 'spec': {'restartPolicy': 'Never', 'containers': [container]}})
    t.logs('a')

    logs = ['logs', 'a']
    jsonpath = ['get', 'pod', 'a', '-o', 'jsonpath={.spec.containers[0].command[1]}']
    raw = ['get', '--raw', f'/api/v1/namespaces/{t.ns}/pods/a/log']
    for arguments in logs, jsonpath, raw:
        printed = on_terminal(t, arguments)
        t.want(ESCAPED in printed and CLEAR not in printed, f'{arguments} on a terminal: {printed!r}')
        piped = subprocess.run(command(t, arguments), capture_output=True, text=True, timeout=30).stdout
        t.want(CLEAR in piped, f'{arguments} in a pipe: {piped!r}')

    error = on_terminal(t, ['logs', 'a', '-c', CLEAR])
    t.want('2J' in error and CLEAR not in error, f'the error: {error!r}')
