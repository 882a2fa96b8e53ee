# client (one per node) -> web (nginx) -> api (Python) -> redis. Only runtimeClassName and the Policy are specific to
# nova. The ConfigMap `shop` holds shop.py.
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {name: shop}
spec:
  rules:
    - {from: {workload: client}, to: {service: web, port: 80}, http: {methods: [POST], paths: [/orders]}}
    - {from: {workload: client}, to: {service: api, port: 80}, http: {methods: [POST], paths: [/orders]}}
    - {from: {workload: client}, to: {service: redis, port: 6379}}
    - {from: {workload: web}, to: {service: api, port: 80}, http: {methods: [POST], paths: [/orders]}}
    - {from: {workload: api}, to: {workload: redis, port: 6379}}
---
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: client}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: web}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: api}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: redis}}
  - apiVersion: v1
    kind: Service
    metadata: {name: web}
    spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: api}
    spec: {selector: {app: api}, ports: [{name: http, port: 80, targetPort: http}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: redis}
    spec: {selector: {app: redis}, ports: [{port: 6379}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: nginx}
data:
  nginx.conf: |
    daemon off;
    pid /tmp/nginx.pid;
    events {}
    http {
      access_log off;
      client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
      server {
        listen 8080;
        location = /healthz { return 200; }
        location / { proxy_pass http://api; proxy_http_version 1.1; proxy_next_upstream off; }
      }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  progressDeadlineSeconds: 3600
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      runtimeClassName: nova
      serviceAccountName: web
      securityContext: {runAsUser: 1000}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: web}}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: nginx
          image: localhost/nginx:1
          command: [nginx, -e, stderr, -c, /config/nginx.conf]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, timeoutSeconds: 10}
          # As in any cluster, a pod must serve until every node has seen that it is terminating.
          lifecycle: {preStop: {sleep: {seconds: 10}}}
          volumeMounts: [{name: config, mountPath: /config}]
      volumes: [{name: config, configMap: {name: nginx}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  progressDeadlineSeconds: 3600
  replicas: 2
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      runtimeClassName: nova
      serviceAccountName: api
      securityContext: {runAsUser: 1000}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: api}}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: api
          image: localhost/python:1
          command: [python3, /app/shop.py, serve]
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {httpGet: {path: /healthz, port: http}, timeoutSeconds: 10}
          lifecycle: {preStop: {sleep: {seconds: 10}}}
          volumeMounts: [{name: app, mountPath: /app}]
      volumes: [{name: app, configMap: {name: shop}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis}
spec:
  progressDeadlineSeconds: 3600
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      runtimeClassName: nova
      serviceAccountName: redis
      containers:
        - name: redis
          image: localhost/redis:1
          command: [redis-server, --save, "", --protected-mode, "no"]
          readinessProbe: {tcpSocket: {port: 6379}, timeoutSeconds: 10}
