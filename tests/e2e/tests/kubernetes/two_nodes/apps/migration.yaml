# An app that knows nothing of nova: client -> proxy (nginx) -> web -> api -> store, and Prometheus -> web and api.
# `store` speaks first. The ConfigMaps `app` hold migration.py. migration.rs adds the Deployments.
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: api, namespace: shop}
spec: {selector: {app: api}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: store, namespace: shop}
spec: {selector: {app: store}, ports: [{port: 3306, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: proxy, namespace: edge}
spec: {selector: {app: proxy}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: config, namespace: edge}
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
        location / { proxy_pass http://web.shop; proxy_next_upstream off; }
      }
    }
  prometheus.yml: |
    global: {scrape_interval: 5s, scrape_timeout: 5s}
    scrape_configs:
      - job_name: shop
        static_configs: [{targets: [web.shop, api.shop]}]
