# symptom: 'After a successful release, the page has no scripts: its new bundle is 404. The new image has that file.'
# source: https://github.com/frappe/frappe_docker/issues/790
# ask: app/${NS}
# verdict: notice
# chain: [the new bundle is 404, a named volume covers the directory of the image, 'it was filled once, from the first image']
# cause: {object: persistentvolumeclaim/assets, field: volumes}
# says: ['(filled|copied|populated|seeded|initiali[sz]ed).{0,60}\b(once|first|earlier|older|previous|revision 1)\b|\b(once|only)\b.{0,40}(filled|copied|populated|seeded)|\b(hides?|hidden|covers?|covered|shadow\w*|masks?)\b.{0,80}(image|/www/static)|(image|/www/static).{0,80}\b(hides?|hidden|covers?|covered|shadow\w*|masks?)\b|\b(old|older|stale|outdated|previous) (files|content|copy|assets)|(files|content) of (an|the) (earlier|older|first|previous) (image|revision|release)']
# steps:
# - project; mkdir project/static && echo 'start(1)' > project/static/app.1.js && deploy
# - rm project/static/app.1.js && echo 'start(2)' > project/static/app.2.js && sed -i s/app.1/app.2/ project/index.html && deploy
# shows: 'has ''phase: Succeeded'' app/${NS} && responds 200 http://${NS}.example.com/static/app.1.js && visitors 404 http://${NS}.example.com/static/app.2.js'
# fix: sed -i s,assets:/www/static,assets:/srv/previous, project/compose.yaml && deploy --wait=none
# fixed: responds 200 http://${NS}.example.com/static/app.2.js
# automatic: false
# seconds: 180
apiVersion: v1
kind: ConfigMap
metadata: {name: project}
data:
  compose.yaml: |
    x-orlop: {issuer: none, rollout: {observation: 5s}}
    services:
      web:
        build: .
        volumes: ['assets:/www/static']
        x-orlop: {host: '${NS}.example.com', port: 8080}
        restart: always
    volumes:
      assets: {x-orlop: {backup: false}}
  Dockerfile: |
    FROM box:1
    COPY index.html /www/index.html
    COPY static/ /www/static/
    CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
  index.html: |
    <script src="/static/app.1.js"></script>
