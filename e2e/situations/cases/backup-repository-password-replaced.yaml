# symptom: The backup has worked. Since the Secrets of the namespace were generated again, it cannot open its repository.
# source: https://github.com/NethServer/dev/issues/7855
# ask: job/nightly-2
# verdict: problem
# chain: [the Job fails, restic cannot decrypt the repository, the password in the Secret was replaced after the repository was made]
# cause: {object: secret/vault-login, field: data.password}
# says: ['password', '\b(changed|replaced|updated|modified|rotated|regenerated|newer|differs?|different)\b|(old|previous|earlier|original) (password|value)|not (match|the one)']
# never: ['foxglove|snapdragon']
# steps:
# - 'kubectl create job --from cronjob/nightly nightly-1 && soon has ''succeeded: 1'' job/nightly-1'
# - sleep 2; put secret/vault-login data.password "\"$(printf snapdragon | base64)\""
# - sleep 2; kubectl create job --from cronjob/nightly nightly-2
# shows: has BackoffLimitExceeded job/nightly-2
# fix: put secret/vault-login data.password "\"$(printf foxglove | base64)\"" && kubectl create job --from cronjob/nightly nightly-3
# fixed: 'has ''succeeded: 1'' job/nightly-3'
# automatic: false
apiVersion: v1
kind: Secret
metadata: {name: vault-login}
stringData: {password: foxglove}
---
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
  schedule: '0 3 1 1 *'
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
            env:
            - name: RESTIC_PASSWORD
              valueFrom:
                secretKeyRef: {name: vault-login, key: password}
            volumeMounts:
            - {name: repository, mountPath: /repo}
            command:
            - sh
            - -c
            - |
              key=$(printf %s "$RESTIC_PASSWORD" | sha256sum)
              [ -f /repo/key ] || { echo "$key" > /repo/key; echo "created restic repository at /repo"; }
              if [ "$key" != "$(cat /repo/key)" ]; then
                  echo "Fatal: wrong password or no key found" >&2
                  exit 12
              fi
              echo "snapshot saved"
