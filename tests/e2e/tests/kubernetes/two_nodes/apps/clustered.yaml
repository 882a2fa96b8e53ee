# Three members each of Redis Cluster, which exchanges addresses, and of etcd, which compares a peer's address with its
# certificate. clustered.rs creates the Secret `peer`.
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {name: db}
spec:
  rules:
    - {from: {workload: "*"}, to: {workload: "*", port: "*"}}
    - {from: {workload: "*"}, to: {service: ordinary, port: 6379}}
---
apiVersion: v1
kind: Service
metadata: {name: ordinary}
spec: {clusterIP: None, selector: {app: ordinary}, ports: [{port: 6379}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ordinary}
spec:
  serviceName: ordinary
  selector: {matchLabels: {app: ordinary}}
  template:
    metadata: {labels: {app: ordinary}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: redis, image: "localhost/redis:1", command: [redis-server, --protected-mode, "no"]}]
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: db}
  ports: [{name: peer, port: 2380}, {name: redis, port: 6379}, {name: bus, port: 16379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 3
  serviceName: db
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      runtimeClassName: nova-runc
      terminationGracePeriodSeconds: 1
      volumes: [{name: tls, secret: {secretName: peer}}]
      containers:
        - name: redis
          image: localhost/redis:1
          workingDir: /tmp
          command: [sh, -c, "exec redis-server --bind $HOSTNAME.db --cluster-enabled yes --protected-mode no"]
        - name: etcd
          image: localhost/etcd:1
          workingDir: /tmp
          volumeMounts: [{name: tls, mountPath: /tls}]
          command:
            - sh
            - -c
            - |
              url() { echo https://$1.db.data.svc.cluster.local:2380; }
              exec etcd --name $HOSTNAME --heartbeat-interval 500 --election-timeout 5000 \
                --listen-peer-urls https://0.0.0.0:2380 --initial-advertise-peer-urls `url $HOSTNAME` \
                --initial-cluster db-0=`url db-0`,db-1=`url db-1`,db-2=`url db-2` --peer-client-cert-auth \
                --peer-cert-file /tls/tls.crt --peer-key-file /tls/tls.key --peer-trusted-ca-file /tls/tls.crt
