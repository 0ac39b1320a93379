# symptom: Backups report no error, but a test of the restore brings the claim back without its files.
# source: https://github.com/velero-io/velero/issues/8161
# ask: persistentvolumeclaim/photos
# verdict: notice
# chain: [no backup has the data of the claim, its volume is a hostPath, backups read only local volumes]
# cause: {object: persistentvolumeclaim/photos, field: spec.storageClassName}
# says: ['backup|backed up', 'host ?Path|not ?(a )?local|only .*local']
# steps:
# - soon up deployment/gallery
# - orlop backup create --repository repository --key-file key; test -d repository
# shows: has NotLocal pvc/photos
# fix: 'put deployment/gallery spec.template.spec.volumes[0].persistentVolumeClaim.claimName ''"pictures"'' && soon has ''phase: Bound'' pvc/pictures && soon up deployment/gallery && { orlop backup create --repository repository --key-file key; true; }'
# fixed: 'has ''reason: BackedUp'' pvc/pictures'
# automatic: false
# alone: true
apiVersion: v1
kind: PersistentVolume
metadata: {name: photos-${NS}}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: manual-${NS}
  hostPath: {path: /run/photos-${NS}, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: photos}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: manual-${NS}
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pictures}
spec:
  accessModes: [ReadWriteOnce]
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
        persistentVolumeClaim: {claimName: photos}
      containers:
      - name: main
        image: box:1
        command:
        - sh
        - -c
        - |
          echo photo > /data/first.jpg && exec httpd -f -p 8080 -h /www
        volumeMounts:
        - {name: data, mountPath: /data}
