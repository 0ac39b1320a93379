"""Replicas, moves and restores choose their node by its free space, so a new node must not wait to report that."""
expected = 'a node reports its space for volumes as soon as it is ready, not with the first periodic check after 15 s'
own = True


def check(t):
    def unreported():
        nodes = [node['metadata'] for node in t.api('GET', '/api/v1/nodes')[1]['items']]
        return [node['name'] for node in nodes if 'local.orlop.dev/space' not in node.get('annotations', {})]

    t.start(nodes=2)
    t.want(t.until(lambda: not unreported(), 5), f'{unreported()} have reported nothing')
