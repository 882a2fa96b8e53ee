#!/usr/bin/env bash
# Runs a Kubernetes node (etcd, API server, containerd, kubelet) until stdin is closed. Prints
# `ready PID`, with the host PID of the node's init process. The line `reboot` on stdin restarts the
# node with its disk state intact. Everything lives in namespaces and on tmpfs. Environment
# variables:
#
#   KUBERNETES  directory containing kubelet and kube-apiserver
#   PACKAGES    directory with the required Debian packages, unpacked
#   PLUGINS     directory with additional CNI plugins
#   NETWORK     CNI configuration list for the pod network
set -euo pipefail
script_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
tmp_dir=${TMPDIR:-/tmp}
if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then hierarchies=(/sys/fs/cgroup); else hierarchies=(/sys/fs/cgroup/*/); fi

# Creates the parent cgroup of the pods. On cgroup v1, its cpuset starts empty. On v2, the kubelet
# needs these controllers; they stay enabled on the host, as with any container runtime.
make_cgroups() {
  local hierarchy file controller
  for hierarchy in "${hierarchies[@]}"; do
    for controller in cpu cpuset hugetlb memory pids; do
      if [[ $hierarchy == /sys/fs/cgroup ]] && grep --quiet --word-regexp "$controller" "$hierarchy/cgroup.controllers"; then
        echo "+$controller" >"$hierarchy/cgroup.subtree_control"
      fi
    done
    mkdir -p "$hierarchy/$1"
    for file in cpuset.cpus cpuset.mems; do
      if [[ -e $hierarchy/$file ]]; then cat "$hierarchy/$file" >"$hierarchy/$1/$file"; fi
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
  exec 9<"$STATE" 8<&-
  flock 9
  export STATE
  exec unshare --mount "${BASH_SOURCE[0]}"
fi

export CGROUP=${STATE##*/}
halt() {
  if kill -0 "${unshare:-}" 2>/dev/null; then
    # Killing PID 1 kills the whole namespace, and `unshare` exits only after that.
    kill -KILL "$(cat "$STATE/first" 2>/dev/null || echo "$unshare")" || :
    wait "$unshare" 2>/dev/null || :
  fi
  remove_cgroups "$CGROUP"
}
cleanup() {
  halt
  umount --lazy "$STATE" || :
  rmdir "$STATE"
}
trap cleanup EXIT

boot() {
  make_cgroups "$CGROUP"
  rm -f "$STATE"/{first,ready}
  # If this script is killed, the node dies with it and the next run cleans up.
  setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child --net --uts --ipc "$script_dir/first.sh" \
    </dev/null >"$STATE/log/first" 2>&1 &
  unshare=$!
  local command status
  until [[ -e $STATE/ready ]]; do
    if ! kill -0 "$unshare" 2>/dev/null || ((SECONDS > 180)); then
      tail -n 15 "$STATE"/log/* >&2
      exit 1
    fi
    status=0
    read -r -t 0.1 command || status=$?
    # A status above 128 is a timeout, and 1 is EOF.
    if ((status == 1)); then exit; fi
  done
  echo "ready $(<"$STATE/first")"
}

mount -t tmpfs -o mode=0755 tmpfs "$STATE"
mkdir "$STATE"/{log,etcd,kubelet,containerd,over,work}
boot
while read -r command; do
  if [[ $command == reboot ]]; then
    halt
    SECONDS=0
    boot
  fi
done
