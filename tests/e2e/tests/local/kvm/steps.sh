#!/bin/bash
# The steps of mod.rs. Runs on the emulated host.
#
# usage: steps.sh FUNCTION
set -euo pipefail
shopt -s inherit_errexit

image=oci:/mnt/busybox
run_container='nova run --isolation container'
export SSL_CERT_FILE=/srv/ca.pem
if [ "$UID" = 0 ]; then manager=--system; else manager=--user; fi
# The users of root's VMMs cannot traverse this path.
if [ "$UID" = 0 ]; then export NOVA_HOME=/root/.local/share/nova; fi

source /mnt/apparmor.sh

# Also resets a kept machine.
install_nova() {
  [ "$(stat --file-system --format %T /sys/fs/cgroup)" = cgroup2fs ]
  eventually '[ -d /sys/module/kvm_amd ]'

  pkill -KILL -f '[/]usr/local/lib/nova|[q]emu-system' || true
  rm -rf {/root,/home/user}/{.local,share}
  usermod --groups '' user
  loginctl disable-linger user
  create_root_only_device
  chgrp kvm /dev/kvm
  chmod 660 /dev/kvm

  # A login fails while its user's manager is stopping, so the delay must span the gap between steps.
  loginctl enable-linger root
  printf '[Login]\nUserStopDelaySec=2\n' > /etc/systemd/logind.conf
  systemctl restart systemd-logind

  tar --extract --no-same-owner --file /mnt/nova.tar --directory /usr/local
  if mountpoint --quiet /proc/sys/kernel; then restore_sysctls; fi
  remove_profile
}

# Serves https://api.example.com from a network namespace, because workloads cannot call the host.
start_upstream() {
  if [ -e /run/netns/internet ]; then return; fi

  ip netns add internet
  ip link add internet type veth peer name eth0 netns internet
  ip address add 11.0.0.1/24 dev internet
  ip link set internet up
  ip -n internet address add 11.0.0.2/24 dev eth0
  ip -n internet link set eth0 up
  echo '11.0.0.2 api.example.com' >> /etc/hosts

  request='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365'
  $request -subj /CN=internet -keyout /srv/ca.key -out "$SSL_CERT_FILE"
  $request -subj /CN=upstream -keyout /srv/api.key -out /srv/api.pem -CA "$SSL_CERT_FILE" -CAkey /srv/ca.key \
    -addext subjectAltName=DNS:api.example.com -addext basicConstraints=CA:false
  systemd-run --property NetworkNamespacePath=/run/netns/internet \
    openssl s_server -port 443 -cert /srv/api.pem -key /srv/api.key -www
}

names_file_system() {
  export NOVA_HOME=/mnt/state
  contains "$(fails nova run --rm $image true)" '/mnt/state is on 9p' 'set NOVA_HOME'
  contains "$(fails nova doctor)" 'FAIL file system' 'is on 9p' 'set NOVA_HOME'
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
  # This host has one CPU, which bounds the default.
  if [ "$UID" != 0 ]; then cpus=--cpus=2; else cpus=; fi
  nova run -d --name web --restart always -p 8080:80 -v ./share:/share --pids-limit 100 $cpus \
    --allow 'GET https://api.example.com/status' $image httpd -f -h /share
}

uses_kvm() {
  nova ps --json | jq --exit-status '.[0].accel == "kvm"'
  nova doctor --json | jq --exit-status '.microvm and any(.checks[]; .id == "host.kvm" and .status == "ok")'

  grep -qw svm /proc/cpuinfo
  nova exec web sh -exc '
    grep -w kvm-clock /sys/devices/system/clocksource/*/available_clocksource
    [ "$(grep -cwE "svm|vmx" /proc/cpuinfo)" = 0 ]
    [ -e /sys/class/rtc/rtc0 ]
    # Bit 5 is VIRTIO_BALLOON_F_REPORTING.
    grep "^.....1" /sys/bus/virtio/drivers/virtio_balloon/virtio*/features
    nproc > /share/cpus
    grep -x 100 /sys/fs/cgroup/pids.max
    echo from-guest > /share/output'
  [ "$(< share/output)" = from-guest ]
  [ "$(< share/cpus)" = $((UID == 0 ? 1 : 2)) ]

  eventually 'busybox wget -qO- http://127.0.0.1:8080 | grep from-host'
}

# The user does not linger, and is not logged in.
serves_after_logout() {
  eventually 'loginctl show-user user | grep -x State=closing'
  # Longer than UserStopDelaySec.
  sleep 3
  systemctl is-active "user@$(id -u user)"
  busybox wget -qO- http://127.0.0.1:8080 | grep from-host
}

# The control for serves_after_logout. It also shows that a stopped node holds no session.
user_manager_stops() {
  eventually "! systemctl is-active user@$(id -u user)"
}

outlives_scope() {
  systemd-run $manager --scope --unit editor sh -ec 'nova node start; sleep 1000 > /dev/null 2>&1 &'
  $run_container -d --name web $image sleep 1000000
  app=$(pgrep --full '^sleep 1000000')

  systemctl $manager stop editor.scope
  contains "$(< "/proc/$app/cgroup")" "$(node_units)/containers/"
  contains "$(nova doctor)" "ok systemd unit $(node_units)" 'warn lingering' enable-linger
  stop_node
}

survives_killed_daemon() {
  unit=$(node_units)
  survivors=$(find_process qemu-system-x86_64; find_process nova-supervisor)
  kill -KILL "$(find_daemon)"

  nova node start
  nova exec web true
  [ "$(find_process qemu-system-x86_64; find_process nova-supervisor)" = "$survivors" ]
  [ "$(node_units)" = "$unit" ]
  contains "$(< "/proc/$(find_daemon)/cgroup")" "$unit/node"
}

limits_containers() {
  allocate='dd if=/dev/zero of=/dev/null bs=150M count=1'
  fork='for _ in $(seq 25); do sleep 1000 & done'
  daemon=$(find_daemon)

  # The control, with the default limits.
  $run_container --rm $image sh -ec "grep -x 4096 /sys/fs/cgroup/pids.max; $allocate; $fork"
  contains "$(fails $run_container --name hungry -m 128m $image $allocate)" 'ran out of memory' --memory
  nova ps --all --json | jq --exit-status 'any(.name == "hungry" and .is_oom_killed)'
  nova rm hungry

  $run_container -d --name limited -m 128m --cpus 0.5 --pids-limit 20 $image sleep 1000
  nova exec limited sh -ec 'cd /sys/fs/cgroup; grep -x "50000 100000" cpu.max; ! echo max > pids.max'
  contains "$(fails nova exec limited $allocate)" 'ran out of memory'
  contains "$(fails nova exec limited sh -c "$fork")" "can't fork"

  pod=/sys/fs/cgroup$(cut -d: -f3 "/proc/$(pgrep --newest --full '^sleep 1000$')/cgroup")
  [ -d "$pod" ]
  nova rm --force limited
  eventually "[ ! -e '${pod%/container}' ]"

  [ "$(find_daemon)" = "$daemon" ]
  nova exec web true
}

# systemd would take the daemon's PID for that of another process.
stays_in_pid_namespace() {
  export NOVA_HOME=/root/.local/private
  error=$(fails unshare --pid --fork --mount-proc $run_container --rm -m 128m $image true)
  contains "$error" 'cannot enforce'
  fails grep systemd $NOVA_HOME/node/node.log
}

# Machine::suspend advances the RTC and wakes the host. The 9p driver does not survive a suspend.
suspend_to_ram() {
  next_week=$(date --date '+7 days' +%s)
  umount /mnt
  rmmod 9pnet_virtio

  echo deep > /sys/power/mem_sleep
  echo mem > /sys/power/state

  modprobe 9pnet_virtio
  mount /mnt
  [ "$(date +%s)" -gt "$next_week" ]
}

works_after_suspend() {
  eventually has_host_time
  eventually calls_upstream
}

follows_clock_back() {
  date --set '-10 minutes'
  eventually has_host_time
}

user_is_jailed() {
  check_jails /home/user
}

root_is_jailed() {
  check_jails /root
  grep -x unconfined "/proc/$(find_daemon)/attr/current"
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
  eventually '[ -z "$(node_units)" ]'
}

print_logs() {
  cd ~/.local/share/nova
  tail -n 20 node/node.log run/supervisors/*.log run/pods/*/*.log
}

has_host_time() {
  local before guest
  before=$(date +%s)
  guest=$(nova exec web date +%s)
  ((guest >= before - 10 && guest <= $(date +%s) + 10))
}

# The grant has a path, so the guest checks a certificate of the supervisor against its own clock.
calls_upstream() {
  nova exec web sh -c 'printf "GET /status HTTP/1.1\r\nHost: api.example.com\r\nConnection: close\r\n\r\n" |
    openssl s_client -quiet -verify_return_error api.example.com:443 | grep "^HTTP/1.. 200"'
}

node_units() {
  systemctl $manager list-units --all --plain --no-legend 'nova-*.scope' | cut -d' ' -f1
}

find_daemon() {
  pgrep --full '^([^ ]*/)?nova node run$'
}

# usage: check_jails HOME
check_jails() {
  qemu=$(find_process qemu-system-x86_64)
  backend=$(find_process vhost-device-vsock)
  monitor=$(find_process 'nova-agent monitor')
  supervisor=$(find_process nova-supervisor)
  agent=$(find_daemon)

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
