# symptom: After the password was changed in .env, for the program and the database alike, the release is rolled back.
# source: https://github.com/fastapi/full-stack-fastapi-template/issues/344
# ask: app/${NS}
# verdict: problem
# chain: [revision 2 was rolled back, db refuses the login of web, the revision has changed the password, db reads it only when its volume is empty]
# cause: {object: deployment/db, field: environment.POSTGRES_PASSWORD}
# says: ['authenticat|login|log in', '_PASSWORD|(password|environment|variable).*(chang|new|differ)|(chang|new|differ).*(password|environment|variable)', 'volume|claim|pgdata|initiali[sz]|first start|(old|previous|earlier) password']
# never: [tulip]
# steps:
# - project; deploy
# - echo PASSWORD=tulip2 > project/.env; deploy --wait=none
# shows: 'has ''phase: RolledBack'' app/${NS}'
# fix: orlop exec deployment/db -- sed -i s/tulip1/tulip3/ /data/roles && echo PASSWORD=tulip3 > project/.env && deploy
# fixed: orlop exec deployment/web -- env | grep -q tulip3 && steady deployment/web
# automatic: false
# seconds: 180
apiVersion: v1
kind: ConfigMap
metadata: {name: project}
data:
  compose.yaml: |
    x-orlop: {rollout: {observation: 5s}}
    services:
      web:
        image: box:1
        command: sh /web.sh
        configs: [web.sh]
        environment: {DB_PASSWORD: '${PASSWORD}'}
        depends_on: [db]
        restart: always
      db:
        image: box:1
        command: sh /db.sh
        configs: [db.sh]
        environment: {POSTGRES_PASSWORD: '${PASSWORD}'}
        volumes: ['pgdata:/data']
        restart: always
    configs:
      web.sh: {file: web.sh}
      db.sh: {file: db.sh}
    volumes:
      pgdata: {}
  .env: |
    PASSWORD=tulip1
  web.sh: |
    until result=$(timeout 5 wget -q -O /dev/null "http://shop:$DB_PASSWORD@db:5432/" 2>&1); do
        case $result in *" 401 "*) echo 'FATAL:  password authentication failed for user "shop"' >&2; exit 1 ;; esac
        sleep 1
    done
    exec httpd -f -p 8080 -h /www
  db.sh: |
    if [ -f /data/roles ]; then
        echo "Database directory appears to contain a database; skipping initialization"
    else
        echo "/:shop:$POSTGRES_PASSWORD" > /data/roles
    fi
    exec httpd -f -p 5432 -h /www -c /data/roles
