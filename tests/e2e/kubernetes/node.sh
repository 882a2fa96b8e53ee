# A node of the test cluster. Sourced by machine.sh.

if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then hierarchies=(/sys/fs/cgroup); else hierarchies=(/sys/fs/cgroup/*); fi

join_cgroups() {
  local hierarchy
  for hierarchy in "${hierarchies[@]}"; do echo $$ >"$hierarchy/$CGROUP/$machine/cgroup.procs"; done
}

# Makes the node's cgroup the root of /sys/fs/cgroup, so that every cgroup that it creates is removed with it.
mount_cgroups() {
  local hierarchy root=$disk/cgroup
  mkdir -p "$root"
  if ((${#hierarchies[@]} > 1)); then mount -t tmpfs -o mode=0755 tmpfs "$root"; fi
  for hierarchy in "${hierarchies[@]}"; do
    mount --mkdir --bind "$hierarchy/$CGROUP/$machine" "$root${hierarchy#/sys/fs/cgroup}"
  done
  umount --lazy /sys/fs/cgroup
  mount --move "$root" /sys/fs/cgroup
  if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then
    # On cgroup v2, only leaves can have processes.
    mkdir /sys/fs/cgroup/init.scope
    echo $$ >/sys/fs/cgroup/init.scope/cgroup.procs
  fi
}

# Gives the node Kata, and the things that Kata expects of a host.
install_kata() {
  mkdir -p "$disk"/kata/{upper,work}
  mount -t overlay -o "lowerdir=$KATA,upperdir=$disk/kata/upper,workdir=$disk/kata/work" overlay /opt/kata

  # QEMU's jail copies this option. Huge pages save most of the guests' exits, each of which is slow under emulation.
  mount -t tmpfs -o huge=always tmpfs /dev/shm
}

# Starts node 1 or 2 of a two-node cluster.
join_cluster() {
  local number=$1 other=$((3 - $1)) plugins=('' '"bridge", "isGateway": true, "hairpinMode": true' '"ptp"')
  wait_until ip link set eth0 up
  ip address add "10.88.0.1$number/24" dev eth0
  ip route add default via 10.88.0.1
  ip route add "10.244.$other.0/24" via "10.88.0.1$other"
  sysctl --quiet --write net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1
  start_containerd '{"cniVersion": "1.0.0", "name": "cluster", "plugins": [{"type": '"${plugins[number]}"', "mtu": 1450,
    "ipam": {"type": "host-local", "subnet": "10.244.'"$number"'.0/24", "routes": [{"dst": "0.0.0.0/0"}]}},
    {"type": "portmap", "capabilities": {"portMappings": true}}]}'
  "$script_dir/image.sh" busybox | import_image busybox
  "$script_dir/image.sh" coredns coredns | import_image coredns
  wait_until is_api_ready
  # The conntrack flag keeps it from resizing the host's table.
  serve kube-proxy kube-proxy --kubeconfig="$KUBECONFIG" --cluster-cidr=10.244.0.0/16 --conntrack-max-per-core=0 \
    --oom-score-adj=0
  start_kubelet "10.88.0.1$number" 'clusterDNS: [10.96.0.10]
clusterDomain: cluster.local'
}

# Takes the CNI configuration list and additional plugins. node-2 has the configuration format of containerd 2.
start_containerd() {
  mkdir -p /opt/cni/bin /etc/cni/net.d
  echo "$1" >/etc/cni/net.d/10-cluster.conflist
  ln --symbolic --force "$PACKAGES"/usr/lib/cni/* "${@:2}" /opt/cni/bin/
  if [[ -e /etc/containerd/config.toml ]]; then
    :
  elif [[ $machine == node-1 ]]; then
    cat >/etc/containerd/config.toml <<END
version = 2

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:1"
restrict_oom_score_adj = true
END
  else
    cat >/etc/containerd/config.toml <<END
version = 3

[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "localhost/busybox:1"

[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true
END
  fi
  serve containerd containerd
}

import_image() {
  wait_until ctr version
  ctr --namespace k8s.io images import --digests --base-name "localhost/$1" -
}

# Takes the node's address and additional configuration.
start_kubelet() {
  local key value
  # Fake the host-wide sysctls that the kubelet would otherwise change. A new boot ID simulates a reboot.
  mkdir /run/sysctl
  while read -r key value; do
    echo "$value" >"/run/sysctl/${key##*/}"
    mount --bind "/run/sysctl/${key##*/}" "/proc/sys/$key"
  done <<END
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
kernel/random/boot_id $(</proc/sys/kernel/random/uuid)
END
  cat >/var/lib/kubelet/config.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupDriver: cgroupfs
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
enforceNodeAllocatable: [pods]
evictionHard: { memory.available: 50Mi, nodefs.available: 1%, nodefs.inodesFree: 1%, imagefs.available: 1% }
failCgroupV1: false
failSwapOn: false
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
protectKernelDefaults: true
resolvConf: ""
volumePluginDir: /run/flexvolume
${2:-}
END
  write_kubeconfig kubelet "$machine"
  serve kubelet kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/run/kubernetes/kubelet.kubeconfig \
    --node-ip="$1" --oom-score-adj=0 --housekeeping-interval=60s
  wait_until is_node_ready
}

# After a reboot, the API reports the old status until the boot ID is updated.
is_node_ready() {
  local response
  response=$("$script_dir/api.sh" GET "/api/v1/nodes/$machine")
  grep --quiet "\"bootID\": \"$(</proc/sys/kernel/random/boot_id)\"" <<<"$response" &&
    grep --after-context=1 '"type": "Ready"' <<<"$response" | grep --quiet '"status": "True"'
}
