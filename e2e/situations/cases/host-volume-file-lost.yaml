# symptom: After somebody has cleaned up the disk of a host, the database does not start. Its claim is Bound.
# source: https://github.com/longhorn/longhorn/issues/5574
# ask: deployment/db
# verdict: problem
# chain: [pod cannot mount its claim, the node no longer has the file of the volume]
# cause: {object: persistentvolumeclaim/orders, field: spec.volumeName}
# says: ['node-\d', '(file|data|volume).*(missing|not exist|not found|no such|gone|lost|deleted)|(missing|\bno\b|not have).*\bfile']
# alone: true
# steps:
# - soon up deployment/db
# - orlop scale deployment/db --replicas 0 && soon eval '! has "kind. Pod" pods' && sleep 5
# - file_of orders > path && mv "$(cat path)" removed && orlop scale deployment/db --replicas 1
# shows: event FailedMount && sleep 10 && ! up deployment/db
# fix: mv removed "$(cat path)" && orlop delete pods --all
# fixed: up deployment/db
# automatic: false
# undo:
# - mv removed "$(cat path)"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: orders}
      containers:
      - name: main
        image: box:1
        command: [httpd, -f, -p, '8080', -h, /www]
        volumeMounts:
        - {name: data, mountPath: /data}
