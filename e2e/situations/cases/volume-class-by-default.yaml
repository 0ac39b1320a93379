# symptom: The pod is Pending. Its claim names a volume that is Available and large enough.
# source: https://github.com/awslabs/mountpoint-s3-csi-driver/issues/182
# ask: deployment/files
# verdict: problem
# chain: [pod is Pending, its claim is not bound, the claim has got the default class, its volume has no class]
# cause: {object: persistentvolumeclaim/archive, field: spec.storageClassName}
# says: ['class.*(match|differ|\bnone\b|empty|"")|\b(no|without|different|another)\b.{0,12}class', 'disk-${NS}|volumeName|PersistentVolume\b']
# shows: 'has ''phase: Pending'' pvc/archive && has ''phase: Pending'' pods && event Warning && sleep 10'
# fix: 'orlop delete pvc archive && orlop apply -f - <<<''{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: archive}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: "", volumeName: disk-${NS}}}'''
# fixed: up deployment/files
# automatic: false
apiVersion: v1
kind: PersistentVolume
metadata: {name: 'disk-${NS}'}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  hostPath: {path: '/run/disk-${NS}', type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: archive}
spec:
  accessModes: [ReadWriteOnce]
  volumeName: disk-${NS}
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: files}
spec:
  replicas: 1
  selector:
    matchLabels: {app: files}
  template:
    metadata:
      labels: {app: files}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: archive}
      containers:
      - name: main
        image: box:1
        command: [httpd, -f, -p, '8080', -h, /www]
        volumeMounts:
        - {name: data, mountPath: /data}
