#!/bin/bash
# The steps of mod.rs. Runs on the emulated host.
#
# usage: steps.sh FUNCTION
set -euo pipefail
shopt -s inherit_errexit

image=oci:/mnt/busybox
# The users of root's VMMs cannot traverse this path.
if [ "$UID" = 0 ]; then export NOVA_HOME=/root/.local/share/nova; fi

# Also resets a kept machine.
install_nova() {
  [ "$(stat --file-system --format %T /sys/fs/cgroup)" = cgroup2fs ]
  eventually '[ -d /sys/module/kvm_amd ]'

  pkill -KILL -f '[/]usr/local/lib/nova|[q]emu-system' || true
  rm -rf {/root,/home/user}/{.local,share}
  usermod --groups '' user
  create_root_only_device
  chgrp kvm /dev/kvm
  chmod 660 /dev/kvm

  tar --extract --no-same-owner --file /mnt/nova.tar --directory /usr/local
}

refuses_without_access() {
  [[ $(< /proc/self/cgroup) = */session-*.scope ]]
  NOVA_ALLOW_EMULATION=1 nova node start

  error=$(fails nova run --rm $image true)
  contains "$error" 'Could not access KVM kernel module: Permission denied' 'usermod -aG kvm' \
    '--isolation container' '--allow-emulation'
  nova doctor --json | jq --exit-status '.microvm == false and .container'
}

grant_access() {
  usermod -aG kvm user
}

# The node still has the groups of the previous login.
names_outdated_node() {
  contains "$(fails nova run --rm $image true)" 'nova node stop'
  contains "$(nova doctor)" 'FAIL KVM' 'nova node stop'
  nova node stop
}

# The node keeps running, and must notice when the device is back.
refuses_without_device() {
  rm /dev/kvm

  contains "$(nova doctor)" 'FAIL KVM'
  contains "$(fails nova run --rm $image true)" 'Could not access KVM kernel module: No such file'
}

# This is the device's mode without udev. Root's VMMs do not run as root, but must work.
create_root_only_device() {
  rm -f /dev/kvm
  mknod --mode 600 /dev/kvm c 10 232
}

start_workload() {
  echo private > ~/private-file
  mkdir -p share
  echo from-host > share/index.html

  # The opt-in must not prefer emulation.
  if [ "$UID" != 0 ]; then export NOVA_ALLOW_EMULATION=1; fi
  nova run -d --name web --restart always -p 8080:80 -v ./share:/share $image httpd -f -h /share
}

uses_kvm() {
  nova ps --json | jq --exit-status '.[0].accel == "kvm"'
  nova doctor --json | jq --exit-status '.microvm and any(.checks[]; .id == "host.kvm" and .status == "ok")'

  grep -qw svm /proc/cpuinfo
  nova exec web sh -exc '
    grep -w kvm-clock /sys/devices/system/clocksource/*/available_clocksource
    [ "$(grep -cwE "svm|vmx" /proc/cpuinfo)" = 0 ]
    [ -e /sys/class/rtc/rtc0 ]
    echo from-guest > /share/output'
  [ "$(< share/output)" = from-guest ]

  eventually 'busybox wget -qO- http://127.0.0.1:8080 | grep from-host'
}

user_is_jailed() {
  check_jails /home/user
}

root_is_jailed() {
  check_jails /root
}

restart_does_not_emulate() {
  rm /dev/kvm
  kill -KILL "$(find_process qemu-system-x86_64)"

  eventually 'nova ps --json | grep "KVM does not work"'
  fails find_process qemu-system-x86_64
}

stop_node() {
  nova rm --force web
  nova node stop
  eventually "! pgrep -f '[/]usr/local/lib/nova|[q]emu-system'"
}

print_logs() {
  cd ~/.local/share/nova
  tail -n 20 node/node.log run/supervisors/*.log run/pods/*/*.log
}

# usage: check_jails HOME
check_jails() {
  qemu=$(find_process qemu-system-x86_64)
  backend=$(find_process vhost-device-vsock)
  monitor=$(find_process 'nova-agent monitor')
  supervisor=$(find_process nova-supervisor)
  agent=$(find_process 'nova-agent run')

  contains "$(ls -l "/proc/$qemu/fd")" kvm-vcpu:0
  contains "$(tr '\0' ' ' < "/proc/$qemu/cmdline")" '-sandbox on'

  have_distinct_namespaces mnt "$agent" "$qemu" "$backend" "$monitor" "$supervisor"
  have_distinct_namespaces pid "$agent" "$qemu" "$backend" "$monitor" "$supervisor"
  have_distinct_namespaces net "$agent" "$qemu" "$backend" "$monitor"

  # The control: the search does find a file that is in the jail.
  fails cannot_see "$qemu" /etc/ld.so.cache
  for pid in "$qemu" "$backend" "$monitor" "$supervisor"; do
    cannot_see "$pid" "$1/private-file" "$1/.local/share/nova/node/key.pem" /etc/shadow
    fails grep -E '^(Uid|Gid|Groups):.*\b0\b' "/proc/$pid/status"
  done

  for pid in "$qemu" "$backend" "$monitor"; do has_capabilities "$pid" '0+'; done
  # At most CAP_NET_BIND_SERVICE, for published ports.
  has_capabilities "$supervisor" '0+(400)?'
}

# usage: has_capabilities PID MASK_PATTERN
has_capabilities() {
  [ "$(grep -cE "^Cap(Inh|Prm|Eff|Bnd|Amb):\s$2$" "/proc/$1/status")" = 5 ]
}

# usage: have_distinct_namespaces TYPE PID...
have_distinct_namespaces() {
  namespaces=$(for pid in "${@:2}"; do readlink "/proc/$pid/ns/$1"; done)
  [ -z "$(sort <<< "$namespaces" | uniq --repeated)" ]
}

# Searches a process's root by inode, because a file could be mounted under another name.
#
# usage: cannot_see PID FILE...
cannot_see() {
  local root=/proc/$1/root tests=()
  for file in "${@:2}"; do tests+=(-o -samefile "$file" -print); done

  found=$(find "$root/" -ignore_readdir_race \( -path "$root/proc" -o -path "$root/usr" -o -path "$root/lib" \) -prune "${tests[@]}")
  [ -z "$found" ]
}

# Prints the PID of the newest process whose command line starts with this program.
find_process() {
  pgrep --newest --full "^([^ ]*/)?$1 "
}

# Ignores how the text is wrapped.
#
# usage: contains TEXT PART...
contains() {
  text=$(tr -s ' \n' ' ' <<< "$1")
  for part in "${@:2}"; do [[ $text = *"$part"* ]]; done
}

# Requires that a command fails, and prints its output.
fails() {
  if output=$("$@" 2>&1); then return 1; fi
  echo "$output"
}

eventually() {
  for _ in {1..60}; do
    if eval "$1"; then return; fi
    sleep 0.5
  done
  return 1
}

set -x
"$1"
