#!/usr/bin/env bash
# PID 1 of a machine of the test cluster, started by cluster.sh: machine.sh control|node-1|node-2.
#
#   control 10.88.0.1 -+- node-1 10.88.0.11, pods 10.244.1.0/24 on a bridge, as under flannel
#                      `- node-2 10.88.0.12, pods 10.244.2.0/24 on routed veths, as under Calico
#
# In a one-node cluster, node-1 is also the control plane and has its address.
set -euo pipefail
script_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
machine=$1
disk=$STATE/$machine
api_server=https://10.88.0.1:6443
# shellcheck source=control-plane.sh
. "$script_dir/control-plane.sh"
# shellcheck source=node.sh
. "$script_dir/node.sh"

# Runs a server with its own log file, and restarts it whenever it exits, unless `systemctl` has stopped it.
serve() {
  local name=$1
  shift
  while :; do
    while [[ -e /run/$name.stopped ]]; do sleep 0.2; done
    "$@" >>"/var/log/$name" 2>&1 &
    echo $! >"/run/$name.pid"
    wait $! || :
    sleep 0.2
  done &
}

wait_until() { until "$@" >/dev/null 2>&1; do sleep 0.2; done; }

# Writes /run/kubernetes/USER.kubeconfig. The API server is isolated, so user names double as tokens.
write_kubeconfig() {
  install --mode=600 /dev/stdin "/run/kubernetes/$1.kubeconfig" <<END
apiVersion: v1
kind: Config
clusters: [{ name: lab, cluster: { server: "$api_server", certificate-authority: $STATE/pki/apiserver.crt } }]
users: [{ name: lab, user: { token: $2 } }]
contexts: [{ name: lab, context: { cluster: lab, user: lab } }]
current-context: lab
END
}

# Gives the machine its own view of every directory that it may write to.
mount_disk() {
  local dir
  mount --make-rshared /
  mount -t proc proc /proc
  mount -t tmpfs -o mode=0755 tmpfs /run
  mount --bind "$disk/log" /var/log
  for dir in /etc /opt /usr/local /var/lib; do
    mkdir -p "$disk"/{upper,work}"$dir"
    mount -t overlay -o "lowerdir=$dir,upperdir=$disk/upper$dir,workdir=$disk/work$dir" overlay "$dir"
  done
  # These start empty. Also, containerd creates overlays, which cannot use another overlay as their upper layer.
  # Without Kata, nova does not listen on AF_VSOCK, which the machines share with the host.
  for dir in /etc/{cni,containerd} /opt/{cni,kata} /var/lib/{containerd,kubelet}; do
    mkdir -p "$dir" "$disk$dir"
    mount --bind "$disk$dir" "$dir"
  done
}

# Links the programs into /usr/local/bin, where PROGRAMS replace those of the packages.
install_programs() {
  local programs
  IFS=: read -ra programs <<<"$PROGRAMS"
  find "$PACKAGES" -path "$PACKAGES/*bin/*" ! -type d ! -type l -exec ln --symbolic --force {} /usr/local/bin/ \;
  ln --symbolic --force "${programs[@]}" /usr/local/bin/
  ln --symbolic --force "$script_dir/systemctl.sh" /usr/local/bin/systemctl
}

# /proc still belongs to the parent PID namespace, so this reads the outer PID.
if [[ -z ${OUTER_PID:-} ]]; then
  read -r OUTER_PID _ </proc/self/stat
  export OUTER_PID
  if [[ $machine != control ]]; then
    join_cgroups
    exec unshare --cgroup "$0" "$@"
  fi
fi
if [[ $machine != control ]]; then mount_cgroups; fi
mount_disk
install_programs
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
if [[ $machine == node-1 && -n ${KATA:-} ]]; then install_kata; fi
export KUBECONFIG=/run/kubernetes/admin.kubeconfig HOME=/run/kubernetes
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
mkdir /run/kubernetes
write_kubeconfig admin admin
echo "$machine" >/proc/sys/kernel/hostname
ip link set lo up
echo "$OUTER_PID" >"$disk/pid"

case $TOPOLOGY/$machine in
api-server/control)
  start_control_plane
  ;;
one-node/node-1)
  start_containerd "$NETWORK" "$PLUGINS"/*-cni
  start_control_plane
  "$script_dir/image.sh" busybox | import_image busybox
  start_kubelet 10.88.0.1
  ;;
two-nodes/control)
  start_control_plane
  start_addons
  ;;
two-nodes/*)
  join_cluster "${machine#node-}"
  ;;
esac
echo ready >"$disk/ready"
# Reap orphaned processes.
while :; do
  wait
  sleep 1
done
