"""The only server is lost, and its backup is restored on another host. The node has survived. Later the old server returns."""
import json, time

from operations import hosts
from storage import support as s

expected = 'the node changes to the restored cluster only after the command that all messages name, keeps its data, and never goes back'
own = True

COMMAND = 'orlop node take-over'


def check(t):
    with hosts.network(t, 3) as network:
        old, node, new = network.hosts
        network.install([old], [node])
        s.database(t)
        s.must(t, s.backup(t, 'create'))
        t.exec('db-0', 'sh', '-c', 'echo later >/data/rows')
        old.stop('server')

        said = new.run(f'{t.orlop} backup restore --data-dir {new.server_dir} ' + ' '.join(s.repository(t)))
        t.want(COMMAND in said, said)
        new.start('server')
        if not t.until(lambda: 'is ready at' in new.log('server'), 60):
            raise RuntimeError(said + new.last_line('server'))
        network.use(new)

        t.want(t.until(lambda: COMMAND in node.log('agent')), node.last_line('agent'))
        t.want(network.ready(node) == 'Unknown', 'the node has changed to the copy by itself')
        answer = s.orlop(t, 'why', 'node/' + node.name)[1]
        t.want(COMMAND in answer, answer)

        s.must(t, s.orlop(t, *COMMAND.split()[1:]))
        t.want(t.until(lambda: network.ready(node) == 'True', 60), node.last_line('agent'))
        t.want(s.rows(t) == 'later', t.why('db-0'))

        new.stop('server')
        old.start('server')
        t.until(lambda: old.log('server').count('is ready at') == 2, 60)
        time.sleep(8)
        heartbeats = json.loads(old.orlop('get --raw /orlop/v1/heartbeats'))['items']
        t.want(not heartbeats, f'the node has gone back: {heartbeats}')

        new.start('server')
        t.want(s.rows(t) == 'later', node.last_line('agent'))
