# symptom: The service for dumps has always reported success, but a test of the restore finds a file of 20 bytes.
# source: https://github.com/enclavr/infra/issues/37
# ask: app/${NS}
# verdict: notice
# chain: [the dumps are empty, 'pg_dump fails, and the pipe to gzip hides that', PGDATABASE names a database that db does not have]
# cause: {object: deployment/dumper, field: environment.PGDATABASE}
# says: ['shop_dev\W+ does not exist|PGDATABASE|(\bno|wrong|another|unknown) database']
# steps:
# - project; deploy --wait=none
# shows: 'has ''phase: Succeeded'' app/${NS} && [ $(orlop logs deployment/dumper | grep -c ''finished: 20 bytes'') -ge 4 ]'
# fix: sed -i s/shop_dev/shop/ project/compose.yaml && deploy --wait=none
# fixed: orlop exec deployment/dumper -- zcat /dumps/latest.sql.gz | grep -q COPY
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
        command: [sh, -c, 'echo COPY orders > /www/$$POSTGRES_DB && exec httpd -f -p 5432 -h /www']
        environment: {POSTGRES_DB: shop}
        restart: always
      dumper:
        image: box:1
        command: sh /dump.sh
        configs: [dump.sh]
        environment: {PGHOST: db, PGDATABASE: shop_dev}
        volumes: ['dumps:/dumps']
        depends_on: [db]
        restart: always
    volumes:
      dumps: {}
    configs:
      dump.sh: {file: dump.sh}
  dump.sh: |
    pg_dump() {
        timeout 3 wget -q -O - "http://$PGHOST:5432/$PGDATABASE" 2>/dev/null && return
        echo "pg_dump: error: connection to server at \"$PGHOST\", port 5432 failed: FATAL:  database \"$PGDATABASE\" does not exist" >&2
        return 1
    }
    trap exit TERM
    while :; do
        until timeout 3 wget -q -O /dev/null "http://$PGHOST:5432/" 2>/dev/null; do sleep 1; done
        pg_dump | gzip > /dumps/latest.sql.gz && echo "Backup finished: $(wc -c < /dumps/latest.sql.gz) bytes"
        sleep 4
    done
