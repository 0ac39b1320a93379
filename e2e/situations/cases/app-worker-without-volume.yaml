# symptom: Uploads succeed, but their import never ends. All services are running.
# source: https://github.com/auto-mat/django-import-export-celery/issues/31
# ask: app/${NS}
# verdict: notice
# chain: [each task of worker fails, it does not find the uploaded file, web keeps that in a volume, worker does not mount the volume]
# cause: {object: deployment/worker, field: volumes}
# says: ['uploads|/srv/media', '(\bnot|n''t|\bonly)\b.{0,40}(mount|share)|(mount|share).{0,60}\b(only|not)\b|(lacks|without|\bno|not have) (the |a |such |that |this )?(volume|claim|mount)|\b(mount|add|give)\b.{0,60}worker|worker.{0,40}needs.{0,30}(volume|claim|mount)']
# steps:
# - project; deploy --wait=none
# shows: 'has ''phase: Succeeded'' app/${NS} && [ $(orlop logs deployment/worker | grep -c FileNotFoundError) -ge 5 ]'
# fix: 'echo "services: {worker: {volumes: [''uploads:/srv/media'']}}" > project/compose.override.yaml && deploy --wait=none'
# fixed: orlop logs deployment/worker | grep -q succeeded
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
        volumes: ['uploads:/srv/media']
        restart: always
      worker:
        image: box:1
        command: sh /worker.sh
        configs: [worker.sh]
        depends_on: [web]
        restart: always
    volumes:
      uploads: {}
    configs:
      web.sh: {file: web.sh}
      worker.sh: {file: worker.sh}
  web.sh: |
    echo ann,bob > /srv/media/customers.csv
    echo /srv/media/customers.csv > /www/queue
    exec httpd -f -p 8000 -h /www
  worker.sh: |
    while sleep 3; do
        file=$(timeout 3 wget -q -O - http://web:8000/queue 2>/dev/null) || continue
        if [ -f "$file" ]; then
            echo "[INFO/MainProcess] Task import_customers succeeded"
        else
            echo "[ERROR/MainProcess] Task import_customers raised unexpected: FileNotFoundError: [Errno 2] No such file or directory: '$file'"
        fi
    done
