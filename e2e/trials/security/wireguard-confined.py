from hosts import support

expected = "the WireGuard process has its own user, no capabilities and a seccomp filter, and cannot reach the cluster's keys"
own = True


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a', 'b')
        process = '/proc/' + lab.must('a', 'pgrep -x orlop-wireguard')
        lines = lab.must('a', f'cat {process}/status').splitlines()
        status = {line.split(':')[0]: line.split()[1:] for line in lines}
        t.want(status['Uid'] == ['65521'] * 4, f'users: {status["Uid"]}')
        t.want(int(status['CapPrm'][0], 16) == 0, f'capabilities: {status["CapPrm"]}')
        t.want(status['Seccomp'] == ['2'], f'seccomp mode: {status["Seccomp"]}')

        # An empty root directory has no path to ca.key.
        files = lab.must('a', f'ls -A {process}/root/')
        t.want(not files, f'its root directory has {files}')

        # Without its helper, the process is replaced, and traffic goes on.
        url = f'http://{lab.pod("web", "b")}:8080/'
        lab.must('a', 'kill -9 $(pgrep -x orlop-wg-helper)')
        t.want(t.until(lambda: lab.run('a', f'test -e {process}')[0] != 0, 15, 1), 'the process runs without its helper')
        t.want(lab.answers('a', url), 'no traffic after the process was replaced')
