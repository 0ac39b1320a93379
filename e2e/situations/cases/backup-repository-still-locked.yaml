# symptom: One run of the backup with restic was interrupted. Each later one fails at once.
# source: https://github.com/k8up-io/k8up/issues/456
# ask: job/nightly-2
# verdict: problem
# chain: [the Job fails, its pod exits with 11, the repository is locked, the pod that has taken the lock is gone]
# cause: {object: cronjob/nightly, field: spec.jobTemplate}
# says: ['\block', 'unlock|stale|left.?(over|behind)|(remov|delet).*\block']
# steps:
# - kubectl create job --from cronjob/nightly nightly-1 && soon eval "orlop logs job/nightly-1 | grep -q 'no parent'"
# - orlop delete job nightly-1 && soon eval '! has "kind. Pod" pods' && kubectl create job --from cronjob/nightly nightly-2
# shows: has BackoffLimitExceeded job/nightly-2
# fix: 'orlop apply -f - <<<''{apiVersion: batch/v1, kind: Job, metadata: {name: unlock}, spec: {template: {spec: {restartPolicy: Never, volumes: [{name: repo, persistentVolumeClaim: {claimName: repository}}], containers: [{name: main, image: "box:1", command: [rm, /repo/lock], volumeMounts: [{name: repo, mountPath: /repo}]}]}}}}'' && soon has ''succeeded: 1'' job/unlock && kubectl create job --from cronjob/nightly nightly-3'
# fixed: 'has ''succeeded: 1'' job/nightly-3'
# automatic: false
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: repository}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: '0 3 * * *'
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 1
          volumes:
          - name: repository
            persistentVolumeClaim: {claimName: repository}
          containers:
          - name: main
            image: box:1
            volumeMounts:
            - {name: repository, mountPath: /repo}
            command:
            - sh
            - -c
            - |
              if [ -f /repo/lock ]; then
                  echo "Fatal: unable to create lock in backend: repository is already locked exclusively by PID 1 on $(cat /repo/lock) by root"
                  echo "lock was created at $(date -r /repo/lock '+%F %T')"
                  echo 'the `unlock` command can be used to remove stale locks'
                  exit 11
              fi
              hostname > /repo/lock
              if [ ! -d /repo/data ]; then
                  mkdir /repo/data
                  echo "no parent snapshot found, will read all files"
                  sleep 3600
              fi
              rm /repo/lock
              echo "snapshot saved"
