# symptom: A helper may not list Deployments, although its Role names them and is bound to it.
# source: https://github.com/telepresenceio/telepresence/pull/1400
# ask: deployment/reloader
# verdict: notice
# gate: true
# chain: [API requests are forbidden, the rule is for the core group, Deployments are in the group apps]
# cause: {object: role/workload-access, field: 'rules[0].apiGroups'}
# says: ['\bapps\b', 'apiGroups|\bcore\b|empty|""|\[''''\]|(wrong|other|different) (API )?group']
# shows: '[ $(as_pod deployment/reloader /apis/apps/v1/namespaces/${NS}/deployments) = 403 ]'
# fix: put role/workload-access rules[0].apiGroups '["apps"]'
# fixed: '[ $(as_pod deployment/reloader /apis/apps/v1/namespaces/${NS}/deployments) = 200 ]'
# automatic: false
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: workload-access}
rules:
- apiGroups: ['']
  resources: [deployments]
  verbs: [get, list, watch, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: robot}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: workload-access}
subjects:
- {kind: ServiceAccount, name: robot, namespace: '${NS}'}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: reloader}
spec:
  replicas: 1
  selector:
    matchLabels: {app: reloader}
  template:
    metadata:
      labels: {app: reloader}
    spec:
      terminationGracePeriodSeconds: 1
      serviceAccountName: robot
      containers:
      - name: main
        image: box:1
        command:
        - sh
        - -c
        - |
          echo 'Error: deployments.apps is forbidden: User "system:serviceaccount:${NS}:robot" cannot list resource "deployments" in API group "apps" in the namespace "${NS}"' >&2
          exec sleep 36000
