# symptom: The claim stays Pending. A volume of its class and size was made for it, and is Available.
# source: https://github.com/openshift/origin/issues/6875
# ask: deployment/gallery
# verdict: problem
# chain: [pod is Pending, its claim is not bound, 'the claim asks for ReadWriteMany, and the volume offers only ReadWriteOnce']
# cause: {object: 'persistentvolume/disk-${NS}', field: spec.accessModes}
# says: ['access ?modes?|ReadWriteOnce|RWO', 'ReadWriteMany|RWX|access ?modes?.{0,60}(differ|match|incompatible)|(different|other|incompatible|wrong) access ?mode']
# shows: 'has ''phase: Available'' pv/disk-${NS} && has Unschedulable pods && sleep 10 && has ''phase: Pending'' pvc/media'
# fix: put pv/disk-${NS} spec.accessModes '["ReadWriteOnce","ReadWriteMany"]'
# fixed: 'has ''phase: Bound'' pvc/media && up deployment/gallery'
# automatic: false
apiVersion: v1
kind: PersistentVolume
metadata: {name: 'disk-${NS}'}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: manual-${NS}
  hostPath: {path: '/run/disk-${NS}', type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: media}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: manual-${NS}
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: gallery}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: gallery}
  template:
    metadata:
      labels: {app: gallery}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: media}
      containers:
      - name: main
        image: box:1
        command: [httpd, -f, -p, '8080', -h, /www]
        volumeMounts:
        - {name: data, mountPath: /data}
