# client -> Traefik, which terminates TLS -> web, which responds with the request's headers.
{apiVersion: v1, kind: Namespace, metadata: {name: traefik}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: behind}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: traefik, namespace: traefik}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: web, namespace: behind}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: behind}
spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {name: web, namespace: behind}
spec:
  rules:
    - {from: {ordinary_pods: {}}, to: {service: web, port: 80}}
    - {from: {ordinary_pods: {namespace: traefik}}, to: {service: web, port: 80}}
    - {from: {workload: traefik, namespace: traefik}, to: {service: web, port: 80}, http: {methods: [GET]}}
---
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {name: traefik, namespace: traefik}
spec:
  rules:
    - {from: {ordinary_pods: {namespace: behind}}, to: {workload: traefik, port: secure}}
    - {from: {workload: traefik}, to: {service: web, namespace: behind, port: 80}, http: {methods: [GET]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: routes, namespace: traefik}
data:
  routes.yaml: |
    http:
      routers: {web: {rule: "PathPrefix(`/`)", service: web, tls: {}}}
      services: {web: {loadBalancer: {servers: [{url: "http://web.behind"}]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: ordinary, namespace: traefik, labels: {app.kubernetes.io/name: traefik}}
spec:
  serviceAccountName: traefik
  terminationGracePeriodSeconds: 1
  volumes: [{name: config, configMap: {name: routes}}]
  containers:
    - name: traefik
      image: localhost/traefik:1
      command: [traefik, "--entrypoints.secure.address=:8443", --providers.file.filename=/config/routes.yaml,
        --global.checknewversion=false]
      ports: [{name: secure, containerPort: 8443}]
      volumeMounts: [{name: config, mountPath: /config}]
---
apiVersion: v1
kind: Pod
metadata: {name: confined, namespace: traefik, labels: {app.kubernetes.io/name: traefik}}
spec:
  runtimeClassName: nova
  serviceAccountName: traefik
  terminationGracePeriodSeconds: 1
  volumes: [{name: config, configMap: {name: routes}}]
  containers:
    - name: traefik
      image: localhost/traefik:1
      command: [traefik, "--entrypoints.secure.address=:8443", --providers.file.filename=/config/routes.yaml,
        --global.checknewversion=false]
      ports: [{name: secure, containerPort: 8443}]
      volumeMounts: [{name: config, mountPath: /config}]
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: behind, labels: {app: web}}
spec:
  runtimeClassName: nova
  serviceAccountName: web
  terminationGracePeriodSeconds: 1
  containers:
    - name: web
      image: localhost/python:1
      command:
        - python3
        - -c
        - |
          import http.server, json
          class Handler(http.server.BaseHTTPRequestHandler):
              def do_GET(self):
                  self.send_response(200)
                  self.end_headers()
                  headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
                  self.wfile.write(json.dumps(headers).encode())
          http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: behind, labels: {app.kubernetes.io/name: traefik}}
spec:
  serviceAccountName: web
  terminationGracePeriodSeconds: 1
  containers: [{name: client, image: "localhost/curl:1"}]
