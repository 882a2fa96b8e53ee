#!/usr/bin/env bash
# Keeps a real Kubernetes node (etcd, API server, containerd, kubelet) for as long as somebody holds our standard input. Prints
# `ready PID`, which is the node's first process, as /proc here has it. The line `reboot` on standard input starts the node again on
# what was on its disk. All of it lives in namespaces and in memory. The environment says what to run:
#
#   KUBERNETES  folder of kubelet and kube-apiserver
#   PACKAGES    the Debian packages that a node needs, unpacked
#   PLUGINS     folder of further CNI plugins
#   NETWORK     what a pod's network is: a CNI configuration list
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
temporary=${TMPDIR:-/tmp}
if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then hierarchies=(/sys/fs/cgroup); else hierarchies=(/sys/fs/cgroup/*/); fi

# Pods live under a cgroup of our own. In version 1 its cpuset starts empty. In version 2 the kubelet wants these controllers in it; they
# stay enabled for the machine, as after any container.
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

# A cgroup can be removed once its last process is gone.
remove_cgroups() {
  local folders=("${hierarchies[@]/%//$1}")
  for _ in $(seq 200); do
    find "${folders[@]}" -depth -type d -exec rmdir {} + 2>/dev/null || :
    if ! ls -d "${folders[@]}" >/dev/null 2>&1; then return; fi
    sleep 0.05
  done
  echo "cgroups of $1 are left" >&2
}

# What is left where a keeper was killed: nobody holds the lock on its folder any more.
sweep() {
  local folder
  for folder in "$temporary"/nova-node-*/; do
    if [[ -d $folder ]] && flock --nonblock "$folder" true; then
      remove_cgroups "$(basename "$folder")"
      rmdir "$folder" || :
    fi
  done
}

# The cgroup has the name of the folder. One at a time, so that nobody sweeps away what is not locked yet.
if [[ -z ${STATE:-} ]]; then
  exec 8<"$temporary"
  flock 8
  sweep
  STATE=$(mktemp --directory "$temporary/nova-node-XXXXXX")
  exec 9<"$STATE" 8<&-
  flock 9
  export STATE
  exec unshare --mount "${BASH_SOURCE[0]}"
fi

export CGROUP=${STATE##*/}
halt() {
  if kill -0 "${unshare:-}" 2>/dev/null; then
    # With the first process all others go, and only then `unshare` ends.
    kill -KILL "$(cat "$STATE/first" 2>/dev/null || echo "$unshare")" || :
    wait "$unshare" 2>/dev/null || :
  fi
  remove_cgroups "$CGROUP"
}
end() {
  halt
  umount --lazy "$STATE" || :
  rmdir "$STATE"
}
trap end EXIT

boot() {
  make_cgroups "$CGROUP"
  rm -f "$STATE"/{first,ready}
  # Killed with us, if we are killed; the next keeper then does the rest.
  setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child --net --uts --ipc "$here/first.sh" \
    </dev/null >"$STATE/log/first" 2>&1 &
  unshare=$!
  local order status
  until [[ -e $STATE/ready ]]; do
    if ! kill -0 "$unshare" 2>/dev/null || ((SECONDS > 180)); then
      tail -n 15 "$STATE"/log/* >&2
      exit 1
    fi
    status=0
    read -r -t 0.1 order || status=$?
    # More than 128 is a timeout, 1 the end of standard input.
    if ((status == 1)); then exit; fi
  done
  echo "ready $(<"$STATE/first")"
}

mount -t tmpfs -o mode=0755 tmpfs "$STATE"
mkdir "$STATE"/{log,etcd,kubelet,containerd,over,work}
boot
while read -r order; do
  if [[ $order == reboot ]]; then
    halt
    SECONDS=0
    boot
  fi
done
