"""Replicated claims: first without a node for their replicas, then with one, but with too few servers to fail over."""
from status import support as s
from status.support import finding, no_finding, summary

expected = '`orlop status` says about replicas what cluster-health.md says'
own = True
SETTINGS = {
    'required': {'orlop.dev/replicate': 'true'},
    'optional': {'orlop.dev/replicate': 'if-possible'},
    'automatic': {'orlop.dev/failover': 'automatic'},
}


def check(t):
    t.start(nodes=2)
    status = s.Status(t)
    s.must(t, 'cordon node-2')
    for name, annotations in SETTINGS.items():
        claim = s.claim(name)
        claim['metadata']['annotations'] = annotations
        pod = s.pod_with_claim(name, 'node-1')
        del pod['spec']['nodeSelector']
        s.apply(t, claim, pod)

    status.shows({
        'A required replica cannot be placed': [finding('replicas', 'problem', 'required', '^ReplicaUnplaced')],
        'Without room for an optional replica, it is a warning': [finding('replicas', 'warning', 'optional', '^ReplicaUnplaced')],
    })

    s.must(t, 'uncordon node-2')
    status.shows({
        'Automatic failover was chosen, and is not in force': [finding('replicas', 'problem', 'automatic', '^FailoverBlocked')],
        'A replica that is a few seconds behind': [summary('replicas', '3 of 3 current'), no_finding('replicas', 'required')],
    })
    status.prints(r'/required: node-1 → node-2, \d+ s behind, manual failover$')
