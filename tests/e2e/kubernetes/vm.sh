#!/usr/bin/env bash
# Runs node-1 in the emulated host of the kvm group, which has KVM and a vsock of its own. The node sees this
# machine's files through 9p, so machine.sh works there as it does here.
#
#   vm.sh start         takes the place of machine.sh in the namespaces of node-1
#   vm.sh run COMMAND   in those namespaces, runs a command on the node
#
#   control --veth--> eth0 - bridge - tap --> QEMU: Debian 13 --> namespaces: machine.sh node-1 --> Kata's VMs
set -euo pipefail
script_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
vm_dir=/run/vm
node_mac=52:54:00:88:00:11

start() {
  local pid
  # /proc still belongs to the parent PID namespace, so this reads the outer PID.
  read -r pid _ </proc/self/stat
  mount -t proc proc /proc
  mount -t tmpfs -o mode=0755 tmpfs /run
  echo "$pid" >"$STATE/node-1/pid"

  connect_tap
  boot
  follow_clock &

  # Each function is sent as text, because the VM has none of this machine's files yet.
  login "$(declare -p STATE CGROUP TOPOLOGY PROGRAMS PACKAGES KATA SLOWDOWN script_dir node_mac)
    $(declare -f start_node switch_root); export -f switch_root; start_node" &
  until login "test -s $STATE/node-1/ready"; do
    kill -0 $!
    sleep 2
  done

  login "cat $STATE/node-1/pid" >$vm_dir/node.pid
  echo ready >"$STATE/node-1/ready"
  wait $!
}

connect_tap() {
  until ip link set eth0 up 2>/dev/null; do sleep 0.2; done
  ip link set lo up
  ip link add lan up type bridge
  ip tuntap add tap0 mode tap
  ip link set eth0 master lan
  ip link set tap0 up master lan
}

boot() {
  mkdir -p $vm_dir/share
  ln -s "$STATE/node-1/log/serial" $vm_dir/serial.log
  ln -s "$STATE/node-1/log/qemu" $vm_dir/qemu.log
  cat >$vm_dir/ssh_config <<END
HostName 127.0.0.1
IdentityFile "$VM_IMAGE/key"
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel error
ControlMaster auto
ControlPath $vm_dir/ssh.sock
ControlPersist yes
END

  "$script_dir/../tests/local/kvm/boot.sh" "$VM_IMAGE" $vm_dir 22 -m 10g -smp 3 \
    -virtfs local,path=/,mount_tag=root,security_model=none,readonly=on,multidevs=remap \
    -virtfs "local,path=$STATE,mount_tag=state,security_model=none" \
    -netdev tap,id=lan,ifname=tap0,script=no,downscript=no -device "virtio-net-pci,netdev=lan,mac=$node_mac,romfile=" &
  until login true 2>/dev/null; do
    kill -0 $!
    sleep 2
  done
}

# The VM's timers stay slow, but its date must follow the cluster's for certificates to be valid.
follow_clock() {
  while sleep 2; do date +@%s.%N; done | login 'while read -r now; do date --set "$now" >/dev/null; done'
}

login() { ssh -F $vm_dir/ssh_config root@vm "$1"; }

# Runs in the VM, and does the work of cluster.sh there.
start_node() {
  set -euo pipefail
  local share=trans=virtio,msize=512000 cgroup nic
  modprobe --all br_netfilter kvm_amd nf_conntrack vhost_vsock
  # runc would use this directory of the login session, which the node does not have.
  unset XDG_RUNTIME_DIR

  for cgroup in "" "$CGROUP"; do
    echo +cpu +cpuset +hugetlb +memory +pids >"/sys/fs/cgroup/$cgroup/cgroup.subtree_control"
    mkdir -p "/sys/fs/cgroup/$CGROUP/node-1"
  done

  # A guest on the first CPU corrupts the VM's memory. Without a lock, QEMU's cpu_clear_ignne() lets every CPU rewrite
  # that one's flags, which include nested paging.
  echo 1-2 >"/sys/fs/cgroup/$CGROUP/cpuset.cpus"

  # The node's disk must be local, because 9p cannot be the upper layer of an overlay.
  mount --mkdir -t 9p -o "$share" state "$STATE"
  mount --mkdir --bind "$STATE/node-1/log" /run/node-log
  mount -t tmpfs -o mode=0755 tmpfs "$STATE/node-1"
  mount --mkdir --bind /run/node-log "$STATE/node-1/log"
  mount --mkdir -t 9p -o "$share,ro,cache=loose" root /run/root

  export script_dir
  unshare --mount --pid --fork --net --uts --ipc bash -euc switch_root &
  until [[ -s $STATE/node-1/pid ]]; do
    kill -0 $!
    sleep 0.1
  done

  nic=$(ip -brief link | awk "/$node_mac/ { print \$1 }")
  ip link set "$nic" netns "$(<"$STATE/node-1/pid")" name eth0
  wait $!
}

# Runs in the node's namespaces, and starts machine.sh on this machine's root directory.
switch_root() {
  local dir
  mkdir -p /run/tmp/{upper,work}
  mount -t overlay -o lowerdir=/run/root/tmp,upperdir=/run/tmp/upper,workdir=/run/tmp/work overlay /run/root/tmp
  chmod 1777 /run/root/tmp
  mount -t tmpfs tmpfs /run/root/run
  for dir in /dev /proc /sys "$STATE"; do mount --rbind "$dir" "/run/root$dir"; done

  cd /run/root
  /usr/sbin/pivot_root . .
  umount --lazy .
  cd /
  exec "$script_dir/machine.sh" node-1
}

run() {
  login "$(printf '%q ' nsenter --target "$(<$vm_dir/node.pid)" --mount --pid --net --uts --ipc -- \
    env -i "PATH=$PATH" "KUBECONFIG=$KUBECONFIG" "HOME=$HOME" "$@")"
}

"$@"
