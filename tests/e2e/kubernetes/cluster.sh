#!/usr/bin/env bash
# Runs a Kubernetes cluster until stdin is closed. Prints `ready PID...`, with the host PID of each
# machine's init process, the control plane first. The line `reboot` on stdin restarts the machines
# with their disks intact. Everything lives in namespaces and on tmpfs. Environment variables:
#
#   TOPOLOGY  api-server, one-node or two-nodes
#   PROGRAMS  Kubernetes, helm and, for two nodes, containerd, CoreDNS and Traefik, separated by colons
#   PACKAGES  directory with the required Debian packages, unpacked
#   PLUGINS   one-node: directory with additional CNI plugins
#   NETWORK   one-node: CNI configuration list for the pod network
#   KATA      two-nodes: a Kata installation, which node-1 gets as /opt/kata
#   VM_IMAGE  two-nodes: runs node-1 in a VM from this image, with clocks that are SLOWDOWN times slower; see vm.sh
set -euo pipefail
script_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
tmp_dir=${TMPDIR:-/tmp}
if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then hierarchies=(/sys/fs/cgroup); else hierarchies=(/sys/fs/cgroup/*/); fi

# Creates a cgroup. On cgroup v1, its cpuset starts empty. On v2, the kubelet needs these
# controllers; they stay enabled on the host, as with any container runtime.
make_cgroups() {
  local hierarchy file controller dir
  for hierarchy in "${hierarchies[@]}"; do
    dir=$hierarchy/$1
    for controller in cpu cpuset hugetlb memory pids; do
      if [[ $hierarchy == /sys/fs/cgroup ]] && grep --quiet --word-regexp "$controller" "$hierarchy/cgroup.controllers"; then
        echo "+$controller" >"${dir%/*}/cgroup.subtree_control"
      fi
    done
    mkdir -p "$dir"
    for file in cpuset.cpus cpuset.mems; do
      if [[ -e $hierarchy/$file ]]; then cat "$hierarchy/$file" >"$dir/$file"; fi
    done
  done
}

# Retries, because a cgroup can only be removed after its last process has exited.
remove_cgroups() {
  local dirs=("${hierarchies[@]/%//$1}")
  for _ in $(seq 200); do
    find "${dirs[@]}" -depth -type d -exec rmdir {} + 2>/dev/null || :
    if ! ls -d "${dirs[@]}" >/dev/null 2>&1; then return; fi
    sleep 0.05
  done
  echo "failed to remove the cgroups of $1" >&2
}

# Cleans up after killed runs, which no longer hold the lock on their directory.
sweep() {
  local dir
  for dir in "$tmp_dir"/nova-node-*/; do
    if [[ -d $dir ]] && flock --nonblock "$dir" true; then
      remove_cgroups "$(basename "$dir")"
      rmdir "$dir" || :
    fi
  done
}

# The cgroup is named after the directory. Serialize with other runs, so that they cannot sweep the
# new directory before it is locked.
if [[ -z ${STATE:-} ]]; then
  exec 8<"$tmp_dir"
  flock 8
  sweep
  STATE=$(mktemp --directory "$tmp_dir/nova-node-XXXXXX")
  exec 9<"$STATE"
  flock 9
  exec 8<&-
  export STATE
  exec unshare --mount "${BASH_SOURCE[0]}"
fi

export CGROUP=${STATE##*/}
case $TOPOLOGY in
api-server) machines=(control) ;;
one-node) machines=(node-1) ;;
two-nodes) machines=(control node-1 node-2) ;;
esac
declare -A launchers

halt() {
  local machine
  for machine in "${!launchers[@]}"; do
    if kill -0 "${launchers[$machine]}" 2>/dev/null; then
      # Killing PID 1 kills the whole namespace, and `unshare` exits only after that.
      kill -KILL "$(cat "$STATE/$machine/pid" 2>/dev/null || echo "${launchers[$machine]}")" || :
      wait "${launchers[$machine]}" 2>/dev/null || :
    fi
  done
  remove_cgroups "$CGROUP"
}
cleanup() {
  halt
  umount --lazy "$STATE" || :
  rmdir "$STATE"
}
trap cleanup EXIT

# Waits until every machine has created the given file, and exits if one dies or stdin is closed.
wait_for_machines() {
  local machine status
  for machine in "${machines[@]}"; do
    until [[ -s $STATE/$machine/$1 ]]; do
      if (($(jobs -rp | wc -l) < ${#machines[@]})) || ((SECONDS > 300 * ${SLOWDOWN:-1})); then
        tail -n 15 "$STATE"/*/log/* >&2
        exit 1
      fi
      status=0
      read -r -t 0.1 _ || status=$?
      # A status above 128 is a timeout, and 1 is EOF.
      if ((status == 1)); then exit; fi
    done
  done
}

boot() {
  local machine init pids=()
  for machine in "${machines[@]}"; do
    if [[ $machine != control ]]; then
      make_cgroups "$CGROUP"
      make_cgroups "$CGROUP/$machine"
    fi
    mkdir -p "$STATE/$machine/log"
    rm -f "$STATE/$machine"/{pid,ready}
    init=("$script_dir/machine.sh" "$machine")
    if [[ $machine == node-1 && -n ${VM_IMAGE:-} ]]; then init=("$script_dir/vm.sh" start); fi
    # If this script is killed, the machine dies with it and the next run cleans up.
    setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child --net --uts --ipc \
      "${init[@]}" </dev/null >"$STATE/$machine/log/init" 2>&1 &
    launchers[$machine]=$!
  done
  wait_for_machines pid
  for machine in "${machines[@]}"; do
    pids+=("$(<"$STATE/$machine/pid")")
    if ((${#pids[@]} > 1)); then ip link add "$machine" netns "${pids[0]}" type veth peer name eth0 netns "${pids[-1]}"; fi
  done
  wait_for_machines ready
  echo "ready ${pids[*]}"
}

mount -t tmpfs -o mode=0755 tmpfs "$STATE"
boot
while read -r command; do
  if [[ $command == reboot ]]; then
    halt
    SECONDS=0
    boot
  fi
done
