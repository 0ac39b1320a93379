# symptom: After a release that only tidied up names, the database is empty.
# source: https://github.com/coollabsio/coolify/issues/8816
# ask: app/${NS}
# verdict: notice
# chain: [db has a new and empty claim, its volume was renamed, the data is in the previous claim that nothing mounts]
# cause: {object: persistentvolumeclaim/pgdata, field: metadata.name}
# says: ['renamed|no longer|unused|not (used|mounted|in use|part of)|\bno (pod|service|workload)|nothing (uses|mounts)|empty|left behind']
# steps:
# - project; deploy
# - orlop exec deployment/db -- dd if=/dev/urandom of=/var/lib/db/orders bs=1M count=8 conv=fsync
# - sed -i s/pgdata/database/ project/compose.yaml; deploy
# shows: orlop exec deployment/db -- test ! -e /var/lib/db/orders && sleep 15
# fix: sed -i s/database/pgdata/ project/compose.yaml && deploy
# fixed: orlop exec deployment/db -- test -s /var/lib/db/orders
# automatic: false
# seconds: 180
apiVersion: v1
kind: ConfigMap
metadata: {name: project}
data:
  compose.yaml: |
    x-orlop: {rollout: {observation: 5s}}
    services:
      db:
        image: box:1
        command: httpd -f -p 5432 -h /www
        volumes: ['pgdata:/var/lib/db']
        restart: always
    volumes:
      pgdata: {}
