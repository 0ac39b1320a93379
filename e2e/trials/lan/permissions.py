"""The interface bypasses NetworkPolicies and the source filter, so only an administrator decides who gets one."""
from lan import cluster, support as s
from security import actors

own = True


def edit_role(t):
    with cluster.shared(t) as c:
        tenant = actors.tenant(t, 'edit')
        body = s.definition('home', s.macvlan(c.lan))
        status, answer = t.api('POST', s.DEFINITIONS, body, client=tenant)
        t.want(status == 403, f'a new definition gets {status}: {answer}')

        s.create(t, s.DEFINITIONS, body)
        status, answer = t.api('PATCH', s.DEFINITIONS + '/home', {'spec': {'config': '{}'}}, s.MERGE, client=tenant)
        t.want(status == 403, f'a change of a definition gets {status}: {answer}')

        status, answer = t.api('POST', s.PODS, s.pod('web', s.on(c.first)), client=tenant)
        t.want(status == 201, f'a pod gets {status}: {answer}')
        s.interface(t, s.started(t, 'web'))


def other_namespace(t):
    """https://github.com/antrea-io/antrea/issues/8400. Even with namespace isolation, Multus allows the definitions in `default`."""
    with cluster.shared(t) as c:
        s.create(t, s.DEFINITIONS.replace('NS', 'default'), s.definition('office', s.macvlan(c.lan)))
        s.want_refused(t, s.pod('one', s.on(c.first), 'office'), 'office')

        # Nor may it get a definition that only has the same name.
        s.define(t, s.macvlan(c.lan), 'office')
        s.want_refused(t, s.pod('two', s.on(c.first), 'default/office'), 'namespace|default/office')
        s.want_refused(t, s.pod('three', s.on(c.first), {'name': 'office', 'namespace': 'default'}), 'namespace|default/office')


def baseline(t):
    with cluster.shared(t) as c:
        s.define(t, s.macvlan(c.lan))
        t.api('PATCH', '/api/v1/namespaces/NS', {'metadata': {'labels': {'pod-security.kubernetes.io/enforce': 'baseline'}}}, s.MERGE)
        status, answer = t.api('POST', s.PODS, s.pod('web', s.on(c.first)))
        t.want(status == 403 and 'baseline' in answer['message'], f'a pod gets {status}: {answer}')

        # Pod Security ignores most changes of metadata, but the next sandbox of this pod would get the interface.
        s.create(t, s.PODS, s.pod('plain', s.on(c.first), networks=None))
        status, answer = t.api('PATCH', s.PODS + '/plain', {'metadata': {'annotations': s.annotations('home')}}, s.MERGE)
        t.want(status in (403, 422), f'adding the annotation to a pod gets {status}')


def trials():
    yield 'edit-role', 'the role `edit` can use a definition of its namespace, but cannot create or change one', edit_role
    yield 'other-namespace', 'a pod cannot use a definition of another namespace', other_namespace
    yield 'baseline', 'the Pod Security level `baseline` refuses the annotation, also if it is added to an existing pod', baseline
