# Cluster DNS, as kubeadm configures it. Names in lab.test stand for hosts outside the cluster.
apiVersion: v1
kind: List
items:
  - { apiVersion: v1, kind: ServiceAccount, metadata: { name: coredns, namespace: kube-system } }
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: { name: coredns }
    roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view }
    subjects: [{ kind: ServiceAccount, name: coredns, namespace: kube-system }]
  - apiVersion: v1
    kind: ConfigMap
    metadata: { name: coredns, namespace: kube-system }
    data:
      Corefile: |
        cluster.local in-addr.arpa {
          errors
          ready
          kubernetes cluster.local in-addr.arpa {
            pods insecure
          }
        }
        . {
          template IN A lab.test {
            answer "{{ .Name }} 30 IN A 10.88.0.1"
          }
          template ANY ANY lab.test {
            rcode NOERROR
          }
          template ANY ANY {
            rcode NXDOMAIN
          }
        }
  - apiVersion: v1
    kind: Service
    metadata: { name: kube-dns, namespace: kube-system, labels: { k8s-app: kube-dns } }
    spec:
      clusterIP: 10.96.0.10
      selector: { k8s-app: kube-dns }
      ports: [{ name: dns, port: 53, protocol: UDP }, { name: dns-tcp, port: 53 }]
  - apiVersion: apps/v1
    kind: Deployment
    metadata: { name: coredns, namespace: kube-system }
    spec:
      selector: { matchLabels: { k8s-app: kube-dns } }
      template:
        metadata: { labels: { k8s-app: kube-dns } }
        spec:
          serviceAccountName: coredns
          containers:
            - name: coredns
              image: localhost/coredns:1
              command: [coredns, -conf, /etc/coredns/Corefile]
              startupProbe: { httpGet: { path: /ready, port: 8181 }, periodSeconds: 1, failureThreshold: 120 }
              volumeMounts: [{ name: config, mountPath: /etc/coredns }]
          volumes: [{ name: config, configMap: { name: coredns } }]
