from hosts import support

expected = 'when the server in the kubeconfig is cut off from the other two, only one command of the laptop fails'
own = True


def check(t):
    with support.lab(t, 'a=public b=public c=public laptop=home') as lab:
        lab.add('a', 'b', 'c', flags='--server')
        others = ', '.join(lab.public[host] for host in 'bc')
        lab.must('a', 'nft -f -', f'''table ip partition {{
            chain input {{ type filter hook input priority -10; ip saddr {{ {others} }} drop; }}
            chain output {{ type filter hook output priority -10; ip daddr {{ {others} }} drop; }}
        }}\n''')
        is_ready = lambda host: lab.run(host, 'orlop get --raw /readyz --request-timeout 5s')[0] == 0
        if not t.until(lambda: not is_ready('a') and is_ready('b'), 60, 1):
            raise RuntimeError('the other two servers do not go on alone')

        lab.orlop('create configmap first --request-timeout 5s')
        code, output = lab.orlop('create configmap second --request-timeout 5s')
        t.want(code == 0, output)
