from hosts import support

expected = ('the server in the kubeconfig is replaced without editing that file, and a copy of the file follows too, with the new CA '
            '(k3s#2964, kubectl#908)')
own = True

COPY = '--kubeconfig /var/lib/copy'


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a', 'b', flags='--server')
        lab.must('laptop', 'cp /var/lib/kubeconfig /var/lib/copy')
        authority = lab.ok('config view --raw -o "jsonpath={.clusters[0].cluster.certificate-authority-data}"')

        lab.ok('node remove a')
        lab.ok('key rotate ca --wait')
        for flags in ('', COPY):
            code, output = lab.orlop(f'get nodes {flags}', seconds=30)
            t.want(code == 0, output)

            config = lab.ok(f'config view --raw {flags}')
            t.want(f'server: https://{lab.public["b"]}:6443' in config, 'stock kubectl is not sent to the other server')
            t.want(f'{lab.public["a"]}:6443' not in config, 'the removed server is still in the kubeconfig')
            t.want(f': {authority}\n' not in config, 'the kubeconfig has only the previous CA')
