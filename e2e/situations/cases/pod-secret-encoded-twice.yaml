# symptom: The program cannot parse its credentials. The file from which the Secret was made is valid JSON.
# source: https://github.com/1Password/connect-helm-charts/issues/94
# ask: deployment/connector
# verdict: problem
# gate: true
# chain: [container exits with 1, its file has base64 instead of JSON, a value that was encoded already was put into stringData]
# cause: {object: secret/service-login, field: data}
# says: ['(base.?64|encod).{0,60}\b(twice|again|two times|second time)\b|\b(twice|doubl[ey]|already|still|itself)\b.{0,40}(base.?64|encod)|\b(is|looks like|seems to be|contains|holds|has) (valid )?base.?64|stringData']
# never: ['larkspur|eyJhY2NvdW50Ijoic2hvcCIs']
# shows: has CrashLoopBackOff pods
# fix: orlop patch secret service-login -p '{"data":{"credentials.json":"eyJhY2NvdW50Ijoic2hvcCIsInRva2VuIjoibGFya3NwdXIifQ=="}}' && orlop rollout restart deployment/connector
# fixed: steady deployment/connector
# automatic: false
apiVersion: v1
kind: Secret
metadata: {name: service-login}
stringData:
  credentials.json: eyJhY2NvdW50Ijoic2hvcCIsInRva2VuIjoibGFya3NwdXIifQ==
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: connector}
spec:
  replicas: 1
  selector:
    matchLabels: {app: connector}
  template:
    metadata:
      labels: {app: connector}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
      - name: login
        secret: {secretName: service-login}
      containers:
      - name: main
        image: box:1
        command:
        - sh
        - -c
        - |
          first=$(head -c 1 /etc/connector/credentials.json)
          if [ "$first" != '{' ]; then
              echo "cannot load /etc/connector/credentials.json: invalid character '$first' looking for beginning of value" >&2
              exit 1
          fi
          exec httpd -f -p 8080 -h /www
        volumeMounts:
        - {name: login, mountPath: /etc/connector}
