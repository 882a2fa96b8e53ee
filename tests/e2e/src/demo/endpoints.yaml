endpoints:
  - workload_id: orders
    tenant: shop
    pod_uid: orders-1
    workload_ip: 10.64.3.21
    ports: [{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}]
    # Selects the syscall profile. The app has no OCI image, so any digest will do.
    image_digest: "sha256:0000000000000000000000000000000000000000000000000000000000000001"
    guest:
      memory_mib: 384
      command: [/nova/nova-lab, orders]

  - workload_id: web
    tenant: shop
    pod_uid: web-1
    workload_ip: 10.64.3.11
    credentials: [stripe]
    guest:
      memory_mib: 384
      # Runs the commands of `in-web`, with the app's user and environment.
      command: [/nova/nova-lab, agent, --listen, "vsock:any:16000"]
