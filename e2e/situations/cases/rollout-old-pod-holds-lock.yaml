# symptom: No update arrives, however small. The new pod crashes, and the old one goes on serving.
# source: https://github.com/kunobi-ninja/kache/pull/767
# ask: deployment/metrics
# verdict: problem
# chain: [rollout is stuck, new pod exits with 1, the old pod has locked the data in their volume, it stops only when the new one is ready]
# cause: {object: deployment/metrics, field: spec.strategy}
# says: ['\block|series|volume|claim', 'Recreate\b|maxSurge|maxUnavailable|(old|previous) pod.{0,40}(first|before)']
# steps:
# - soon up deployment/metrics
# - orlop set env deployment/metrics RETENTION=30d
# shows: has CrashLoopBackOff pods
# fix: put deployment/metrics spec.strategy '{"type":"Recreate"}'
# fixed: up deployment/metrics
# automatic: true
# seconds: 120
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: series}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: metrics}
spec:
  replicas: 1
  selector:
    matchLabels: {app: metrics}
  template:
    metadata:
      labels: {app: metrics}
    spec:
      terminationGracePeriodSeconds: 10
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: series}
      containers:
      - name: main
        image: box:1
        command:
        - sh
        - -c
        - |
          if ! mkdir /data/lock 2>/dev/null; then
              echo 'level=error msg="opening storage failed: lock DB directory /data: resource temporarily unavailable"' >&2
              exit 1
          fi
          trap 'rmdir /data/lock; exit 0' TERM
          httpd -f -p 8080 -h /www &
          wait
        readinessProbe:
          httpGet: {path: /healthz, port: 8080}
          periodSeconds: 2
        volumeMounts:
        - {name: data, mountPath: /data}
