# Two containers with different profiles, and an init container. BUSYBOX and CURL stand for pinned images.
apiVersion: v1
kind: Pod
metadata: {name: pair}
spec:
  runtimeClassName: nova
  terminationGracePeriodSeconds: 1
  initContainers:
    - {name: init, image: BUSYBOX, command: [sh, -c, "! mkdir /tmp/init"]}
  containers:
    - name: narrow
      image: BUSYBOX
      command: [sh, -c, "mkdir /tmp/app; env; while :; do /bin/sleep 0.2; echo exec $?; done"]
      # Both succeed only under the profile.
      startupProbe: {exec: {command: [sh, -c, "! mkdir -p /tmp/probe"]}, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 60}
      lifecycle: {postStart: {exec: {command: [sh, -c, "! mkdir /tmp/hook"]}}}
    - name: wide
      image: CURL
      command: [sh, -c, "mkdir /tmp/app && echo created; curl --version; exec httpd -f -p 8080"]
      securityContext: {seccompProfile: {type: RuntimeDefault}, runAsUser: 1000}
      # With such a long timeout, the probe runs nova-probe.
      startupProbe: {tcpSocket: {port: 8080}, timeoutSeconds: 61, periodSeconds: 2, failureThreshold: 60}
---
# A symlink in one volume redirects the mount of another over nova's programs.
apiVersion: v1
kind: Pod
metadata: {name: shadow}
spec:
  runtimeClassName: nova
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes: [{name: link, emptyDir: {}}, {name: programs, emptyDir: {}}]
  initContainers:
    - name: plant
      image: CURL
      command: [sh, -c, "ln -s /.nova/bin /link/bin; cp /bin/busybox /programs/nova-shim"]
      volumeMounts: [{name: link, mountPath: /link}, {name: programs, mountPath: /programs}]
  containers:
    - name: app
      image: BUSYBOX
      volumeMounts: [{name: link, mountPath: /a/b}, {name: programs, mountPath: /a/b/bin}]
---
apiVersion: v1
kind: Pod
metadata: {name: tagged}
spec:
  runtimeClassName: nova
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "localhost/busybox:1"}]
