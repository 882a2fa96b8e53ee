# Valid files that together use every key of endpoints.schema.json.
trust_domain: prod.example
tenants:
  t:
    audit: true
    ceilings:
      - name: outside
        allow: [{external: "*.example.com", ports: [443]}, {cidr: 10.0.0.0/8}]
        deny: [{tenant: u}, {host_service: dns}]
socket_policies: [{name: default, workload_id: t/a, uds_socket: uds/app.sock}]
endpoints: []
---
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    additional_ips: ["fd00::21"]
    labels: {app: a}
    spiffe_id: spiffe://dev.invalid/t/t/w/a
    generation: 2
    node: node-1
    isolation: shared
    state: ready
    terminating: true
    drain_timeout_ms: 5000
    backend: {hybrid: {file: v.sock, half_close: false, vmm_uid: 100, vmm_gid: 100}}
    boot_token: 000102030405060708090a0b0c0d0e0f
    image_digest: sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
    dependencies: [{host: db.example.com, port: 5432, guest_ip: 127.0.1.1}]
    credentials: [key]
    probes: [/tcp/8080]
    ports:
      - name: https
        port: 443
        listen: 127.0.0.1:8443
        target_port: 8080
        mode: tls
        protocol: http
        tls12: true
        certificate: web
        strip_token: true
        trusted_proxies: [10.1.0.0/16, {from: 10.2.0.0/16, headers: [x-forwarded-for]}]
        health: {disabled: false, grpc: false, http_path: /ready, interval_ms: 500, timeout_ms: 100, unhealthy_after: 2}
      - {name: raw, port: 9000, target_unix: app.sock, mode: tcp, proxy_protocol_v2: true}
---
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    backend: {vsock_cid: 42}
    container_profiles: true
    recorded_images: ["sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"]
    limits:
      max_connections: 100
      max_relay_connections: 1000
      max_destination_connections: 100
      max_handshakes: 10
      bytes_per_second: 1000
      connections_per_second: 100
      lookups_per_second: 10
      max_header_bytes: 2048
      max_buffered_body_bytes: 2048
      header_timeout_ms: 1000
      idle_timeout_ms: 1000
      stream_idle_timeout_ms: 1000
      body_timeout_ms: 1000
      response_timeout_ms: 1000
      max_lifetime_ms: 1000
      close_at_max_lifetime: true
---
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    backend: {uds: {file: app.sock}}
    guest: {runtime_class: external, identity_front: false}
    uds_socket: uds/app.sock
    volumes: [{name: uds, csi: true}]
---
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    guest:
      image: redis:7
      entrypoint: [/bin/sh]
      command: [run.sh]
      env: {MODE: fast}
      workdir: /app
      user: redis
      hostnames: [cache]
      runtime: microvm
      allow_emulation: true
      record_syscalls: true
      memory_mib: 512
      millicpus: 500
      pids_limit: 100
      shm_size: 1048576
      restart: "no"
      synthetic_range: 11.254.0.0/16
      timeout_s: 60
      stop_signal: TERM
      stop_timeout_s: 5
      tty: true
      stdin: true
      attach: true
      init: true
      nested: false
      read_only: true
      no_new_privileges: true
      cap_add: [CAP_CHOWN]
      cap_drop: [ALL]
      group_add: [audio]
      ulimits: [{name: nofile, soft: 100, hard: 200}]
      sysctls: {net.core.somaxconn: "1024"}
      extra_hosts: [{name: db.test, address: 10.0.0.1}]
      healthcheck: {test: [CMD, check], interval_ms: 1000, timeout_ms: 100, start_period_ms: 100, retries: 2}
      mounts:
        - {target: /src, host_path: /srv/src, read_only: true}
        - {target: /data, volume: data, shared: true, nocopy: true, subpath: logs}
        - {target: /work, workspace: true}
        - {target: /tmp, tmpfs: {size: 4096, nr_inodes: 10, mode: 448, uid: 1, gid: 1, exec: true, suid: true}}
---
endpoints:
  - {workload_id: a, tenant: t, pod_uid: pod-a, workload_ip: 10.64.3.21, backend: {direct: {relay_uid: 64001}}}
