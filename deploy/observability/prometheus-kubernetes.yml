# Scrapes the Helm chart, installed in nova-system with metrics.enabled=true. See docs/operations/monitoring.md.
# The alerts depend on the job names, and both they and the dashboard on the `node` label.
global:
  scrape_interval: 15s
  evaluation_interval: 30s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: nova-node
    kubernetes_sd_configs:
      - role: pod
        namespaces: {names: [nova-system]}
        selectors: [{role: pod, label: app.kubernetes.io/name=nova-node}]
    relabel_configs:
      - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: metrics, action: keep}
      - {source_labels: [__meta_kubernetes_pod_node_name], target_label: node}

  - job_name: nova-controller
    kubernetes_sd_configs:
      - role: pod
        namespaces: {names: [nova-system]}
        selectors: [{role: pod, label: app.kubernetes.io/name=nova-controller}]
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
        regex: ([0-9.]+);(.+)
        replacement: $1:$2
        target_label: __address__
      - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
        regex: (.*:.*);(.+)
        replacement: "[$1]:$2"
        target_label: __address__
