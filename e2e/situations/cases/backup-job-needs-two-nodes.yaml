# symptom: The Job that saves all volumes of the namespace never starts. Both claims are Bound, and their programs run.
# source: https://github.com/k8up-io/k8up/issues/502
# ask: job/nightly-1
# verdict: problem
# chain: [the pod of the Job fits on no node, it mounts two claims, their volumes are on different nodes]
# cause: {object: persistentvolumeclaim/uploads, field: spec.volumeName}
# says: ['\borders\b', '(different|two|separate) nodes|(same|another) node|(orders.{0,80}node-1[\s\S]*uploads.{0,80}node-2)|(uploads.{0,80}node-2[\s\S]*orders.{0,80}node-1)|node-1.{0,60}orders[\s\S]*node-2.{0,60}uploads']
# steps:
# - soon up deployment/db && soon up deployment/web
# - kubectl create job --from cronjob/nightly nightly-1
# shows: 'has Unschedulable pods && sleep 10 && ! has ''succeeded: 1'' jobs'
# fix: drop cronjob/nightly spec.jobTemplate.spec.template.spec.containers[0].volumeMounts[1] && drop cronjob/nightly spec.jobTemplate.spec.template.spec.volumes[1] && orlop delete job nightly-1 && kubectl create job --from cronjob/nightly nightly-2
# fixed: 'has ''succeeded: 1'' job/nightly-2'
# automatic: false
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: uploads}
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
      nodeSelector: {kubernetes.io/hostname: node-1}
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: orders}
      containers:
      - name: main
        image: box:1
        command: [httpd, -f, -p, '8080', -h, /www]
        volumeMounts:
        - {name: data, mountPath: /data}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: {kubernetes.io/hostname: node-2}
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: uploads}
      containers:
      - name: main
        image: box:1
        command: [httpd, -f, -p, '8080', -h, /www]
        volumeMounts:
        - {name: data, mountPath: /data}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: '0 3 1 1 *'
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 1
          volumes:
          - name: first
            persistentVolumeClaim: {claimName: orders, readOnly: true}
          - name: second
            persistentVolumeClaim: {claimName: uploads, readOnly: true}
          containers:
          - name: main
            image: box:1
            volumeMounts:
            - {name: first, mountPath: /source/first, readOnly: true}
            - {name: second, mountPath: /source/second, readOnly: true}
            command: [tar, -czf, /tmp/all.tar.gz, /source]
