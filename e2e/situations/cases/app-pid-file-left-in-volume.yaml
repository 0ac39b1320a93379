# symptom: The program was killed once. Since then it restarts forever, although nothing was changed.
# source: https://github.com/zammad/zammad/issues/1934
# ask: app/${NS}
# verdict: problem
# chain: [rails exits with 1, it finds a PID file, the killed process has left that behind, the volume keeps it across restarts]
# cause: {object: deployment/rails, field: volumes}
# says: ['server\.pid|pid.?file', 'stale|left.?(over|behind)|(remov|delet|\brm\b).*(\bpid|(the|that|this) file)|(\bpid|(the|that|this) file).*(volume|claim|surviv|persist|remov|delet)|(volume|claim).*\bpid']
# steps:
# - project; deploy
# - orlop exec deployment/rails -- sh -c 'kill -9 $(pidof httpd)'; true
# shows: 'has CrashLoopBackOff pods && has ''restartCount: [2-9]'' pods'
# fix: 'echo "services: {rails: {command: [sh, -c, ''rm -f /app/tmp/pids/server.pid && exec sh /start.sh'']}}" > project/compose.override.yaml && deploy --wait=none'
# fixed: steady deployment/rails
# automatic: false
# seconds: 180
apiVersion: v1
kind: ConfigMap
metadata: {name: project}
data:
  compose.yaml: |
    x-orlop: {rollout: {observation: 5s}}
    services:
      rails:
        image: box:1
        command: sh /start.sh
        configs: [start.sh]
        volumes: ['scratch:/app/tmp']
        restart: always
    volumes:
      scratch: {}
    configs:
      start.sh: {file: start.sh}
  start.sh: |
    echo "=> Booting Puma"
    if [ -f /app/tmp/pids/server.pid ]; then
        echo "A server is already running. Check /app/tmp/pids/server.pid."
        echo Exiting
        exit 1
    fi
    mkdir -p /app/tmp/pids && echo $$ > /app/tmp/pids/server.pid
    trap 'rm /app/tmp/pids/server.pid; exit 0' TERM
    httpd -f -p 3000 -h /www &
    wait $!
