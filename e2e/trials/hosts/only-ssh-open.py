from hosts import support

expected = 'if the firewall of the only server admits nothing but SSH, requests, logs and watches of the laptop go through SSH'
own = True


def check(t):
    with support.lab(t, 'a=public laptop=home') as lab:
        lab.add('a')
        lab.pod('web', 'a')
        lab.firewall('a', 22)

        for command in ('get nodes', 'logs web', 'wait pod/web --for condition=Ready'):
            code, output = lab.orlop(command, seconds=30)
            t.want(code == 0, f'{command}: {output}')
        t.want('tunnel:' in lab.ok('config view'), 'the kubeconfig does not prefer the tunnel')
        t.want(t.until(lambda: lab.run('laptop', 'pgrep -x ssh -r R,S')[0] == 1, 5), 'ssh outlives the command')

        lab.must('a', 'nft delete table inet filter')
        lab.ok('get nodes')
        t.want('tunnel:' not in lab.ok('config view'), 'the laptop still uses SSH although the port is open')
