apiVersion: apps/v1
kind: DaemonSet
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      runtimeClassName: nova
      nodeSelector: {NODE_LABEL: "true"}
      serviceAccountName: client
      containers:
        - name: client
          image: localhost/python:1
          command: [python3, -u, /app/shop.py, call]
          volumeMounts: [{name: app, mountPath: /app}]
      volumes: [{name: app, configMap: {name: shop}}]
