import json
import shlex

from hosts import support

expected = '`orlop node remove` waits for a server that restarts while the Node is being deleted'
own = True


def set_finalizers(lab, finalizers):
    patch = json.dumps({'metadata': {'finalizers': finalizers}})
    return lab.orlop(f'patch node b --type merge -p {shlex.quote(patch)}')[0] == 0


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a', 'b')
        # The finalizer keeps the command in its last step.
        t.want(set_finalizers(lab, ['example.com/stay']), 'the finalizer cannot be set')

        remove = lab.command('node remove b')
        lab.run('laptop', f'({remove}; echo "status $?") >/var/lib/remove 2>&1 </dev/null &')
        said = lambda: lab.run('laptop', 'cat /var/lib/remove')[1]
        is_deleted = t.until(lambda: 'deletionTimestamp' in lab.get('node/b')['metadata'], 60)
        t.want(is_deleted, 'the Node is not deleted: ' + said())

        lab.must('a', 'systemctl stop orlop-server; sleep 4; systemctl start orlop-server')
        t.want(t.until(lambda: set_finalizers(lab, None), 30), 'the server has not returned')
        t.want(t.until(lambda: said().endswith('status 0'), 30), said())
