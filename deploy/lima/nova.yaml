# A Lima VM for nova on a Mac. UNTESTED: this template has never been started.
#
#   limactl start deploy/lima/nova.yaml
#
# microVMs need nested virtualization: an M3 or later, and macOS 15 or later. On other Macs, add
# `--set .nestedVirtualization=false` and use `nova run --isolation container`. Workloads then share
# a kernel with the supervisor and its secrets.
minimumLimaVersion: 2.0.0
base: template:_images/debian-13

vmType: vz
nestedVirtualization: true
memory: 6GiB

# A workload that escapes into this VM must not find the Mac's files. Share a project with `--mount DIR:w`.
mounts: []

containerd:
  system: false
  user: false

provision:
  - mode: system
    script: |
      #!/bin/sh
      set -eu
      # Lima logs in before this script runs, so a new group would not apply to its session.
      echo 'KERNEL=="kvm", OWNER="{{.User}}"' > /etc/udev/rules.d/99-nova-kvm.rules
      udevadm control --reload
      udevadm trigger --sysname-match=kvm
      loginctl enable-linger '{{.User}}'

message: |
  Install nova's Debian package, which `cargo xtask dist` builds on Linux:

    limactl copy nova-runtime_*_arm64.deb {{.Name}}:/tmp/nova.deb
    limactl shell {{.Name}} sudo apt-get update
    limactl shell {{.Name}} sudo apt-get install -y /tmp/nova.deb
    limactl shell {{.Name}} nova doctor
