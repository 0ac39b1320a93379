# symptom: The release that stops running as root is rolled back. With a new volume, it works.
# source: https://github.com/crazy-max/docker-matomo/issues/65
# ask: app/${NS}
# verdict: problem
# chain: [revision 2 was rolled back, analytics may not write to its volume, the revision has changed its user, the files belong to root]
# cause: {object: deployment/analytics, field: user}
# says: ['permission|may not write|cannot write|not writable', '/data|storage', '(user|uid).*\b1000\b|chown|owne[dr]|belong']
# steps:
# - project; deploy
# - 'sed -i "s/user: ''0''/user: ''1000''/" project/compose.yaml; deploy --wait=none'
# shows: 'has ''phase: RolledBack'' app/${NS}'
# fix: orlop exec deployment/analytics -- chown -R 1000:1000 /data/db && sed -i "s/'1000'/'1000:1000'/" project/compose.yaml && deploy
# fixed: orlop exec deployment/analytics -- id -u | grep -qx 1000 && steady deployment/analytics
# automatic: false
# seconds: 180
apiVersion: v1
kind: ConfigMap
metadata: {name: project}
data:
  compose.yaml: |
    x-orlop: {rollout: {observation: 5s}}
    services:
      analytics:
        image: box:1
        command: [sh, -c, 'mkdir -p /data/db && date >> /data/db/visits && exec httpd -f -p 8080 -h /www']
        user: '0'
        volumes: ['storage:/data']
        restart: always
    volumes:
      storage: {}
