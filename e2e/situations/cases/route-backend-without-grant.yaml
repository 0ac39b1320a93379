# symptom: The route is accepted, but responds with 500. Its Service, in another namespace, has a ready pod.
# source: https://github.com/envoyproxy/gateway/issues/792
# ask: httproute/shop
# verdict: problem
# gate: true
# chain: [the backend of the route is invalid, it is in another namespace, that has no ReferenceGrant for the route]
# cause: {object: service/cart, field: metadata.namespace}
# says: ['Reference ?Grant', '${NS}-b']
# shows: up deployment/cart -n ${NS}-b && has RefNotPermitted httproute/shop && responds 500 http://${NS}.example.com:8137/
# fix: 'orlop apply -f - <<<''{apiVersion: gateway.networking.k8s.io/v1, kind: ReferenceGrant, metadata: {name: routes, namespace: ${NS}-b}, spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: ${NS}}], to: [{group: "", kind: Service, name: cart}]}}'''
# fixed: responds 200 http://${NS}.example.com:8137/
# automatic: false
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: orlop
  listeners:
  - name: http
    protocol: HTTP
    port: 8137
    allowedRoutes:
      namespaces: {from: Same}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: cart, namespace: '${NS}-b'}
spec:
  replicas: 1
  selector:
    matchLabels: {app: cart}
  template:
    metadata:
      labels: {app: cart}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: box:1
        command: [httpd, -f, -p, '8080', -h, /www]
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: '${NS}-b'}
spec:
  selector: {app: cart}
  ports:
  - {port: 80, targetPort: 8080}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge}
  rules:
  - matches:
    - path: {type: PathPrefix, value: /}
    backendRefs:
    - {group: '', kind: Service, weight: 1, name: cart, namespace: '${NS}-b', port: 80}
