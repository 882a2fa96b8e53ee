#!/bin/bash
# The checks of mod.rs. Runs on the emulated host, where `init` is PID 1.
#
# usage: steps.sh FUNCTION
set -euo pipefail
shopt -s inherit_errexit

export PATH=/usr/local/bin:/usr/sbin:/usr/bin TERM=dumb
image=docker-archive:/srv/image.tar
run_container='nova run --rm --isolation container'
grant='GET http://api.example.com/allowed'
both_calls='wget -qO- http://api.example.com/allowed; wget -qO- http://api.example.com/denied 2>&1; exit 0'
both_programs='/opt/one/true && echo one; /opt/two/true && echo two; exit 0'

init() {
  if bash "$0" run_all; then echo 'result: passed'; else as_user print_logs || true; fi
  busybox poweroff -f
}

run_all() {
  prepare_host
  install_nova
  start_upstream
  write_image

  as_user passes_doctor
  as_user authorizes_container
  as_user confines_container
  daemons_are_sandboxed
  as_user start_microvm
  vmm_uses_kvm
  as_user authorizes_microvm
  as_user shares_directory
  as_user nests_without_pci
  as_user returns_exit_code
}

prepare_host() {
  mount -t proc proc /proc
  mount -t sysfs sysfs /sys
  mount -t cgroup2 cgroup /sys/fs/cgroup
  mount -t tmpfs -o mode=755 run /run
  mount --mkdir -t devpts devpts /dev/pts
  ln -s /proc/self/fd /dev/fd
  ip link set lo up

  modprobe --all overlay tun veth
  chmod 666 /dev/net/tun
  chgrp kvm /dev/kvm
  chmod 660 /dev/kvm

  [ "$(getconf PAGESIZE)" = 16384 ]
}

install_nova() {
  tar --extract --no-same-owner --file /mnt/nova.tar --directory /usr/local
}

# Serves http://api.example.com from a network namespace, because workloads cannot call the host.
start_upstream() {
  ip netns add internet
  ip link add internet type veth peer name eth0 netns internet
  ip address add 11.0.0.1/24 dev internet
  ip link set internet up
  ip -n internet address add 11.0.0.2/24 dev eth0
  ip -n internet link set eth0 up
  echo '11.0.0.2 api.example.com' >> /etc/hosts

  mkdir /srv/www
  echo from-upstream | tee /srv/www/allowed > /srv/www/denied
  ip netns exec internet busybox httpd -h /srv/www
}

# A syscall profile treats the copies of BusyBox as separate programs.
write_image() {
  cd /srv
  for path in bin/busybox opt/one/true opt/two/true; do install -D /usr/bin/busybox "layer/$path"; done
  chroot layer /bin/busybox --install -s /bin
  tar --create --file layer.tar --directory layer .

  jq --null-input --arg layer "sha256:$(sha256sum layer.tar | cut -d' ' -f1)" \
    '{os: "linux", architecture: "arm64", variant: "v8", rootfs: {type: "layers", diff_ids: [$layer]}}' > config.json
  echo '[{"Config": "config.json", "Layers": ["layer.tar"]}]' > manifest.json
  tar --create --file image.tar manifest.json config.json layer.tar
}

passes_doctor() {
  report=$(nova doctor --json)
  jq --exit-status '.microvm and .container' <<< "$report"
}

authorizes_container() {
  output=$($run_container --platform linux/arm64/v8 --allow "$grant" $image sh -c "$both_calls")
  [[ $output = from-upstream*403* ]]
  eventually 'nova observe --denied | grep /denied'
}

confines_container() {
  $run_container --record --name job $image sh -c '/opt/one/true; exit 0'
  nova profile approve job --yes
  nova profile show $image --json | grep SCMP_ARCH_AARCH64

  [ "$($run_container $image sh -c "$both_programs")" = one ]
  eventually 'nova observe --denied | grep /opt/two/true'
  nova profile rm $image
}

daemons_are_sandboxed() {
  is_sandboxed nova-supervisor
  is_sandboxed nova-syscall-supervisor
}

start_microvm() {
  mkdir -p share
  echo from-host > share/index.html
  nova run -d --name web --nested -p 8080:80 -v ./share:/share --allow "$grant" $image \
    sh -c 'httpd -h /share; until [ -e /share/stop ]; do sleep 1; done; exit 7'

  nova exec web sh -exc '[ "$(uname -m)" = aarch64 ]; [ -e /sys/class/rtc/rtc0 ]; [ ! -e /sys/class/misc/kvm ]'
}

vmm_uses_kvm() {
  ls -l "/proc/$(find_process qemu-system-aarch64)/fd" | grep kvm-vcpu:0
  is_sandboxed qemu-system-aarch64
  is_sandboxed vhost-device-vsock
}

authorizes_microvm() {
  [[ $(nova exec web sh -c "$both_calls") = from-upstream*403* ]]
  eventually 'busybox wget -qO- http://127.0.0.1:8080 | grep from-host'
}

# The launcher sets the setgid bit for virtiofsd, and only on directories.
shares_directory() {
  nova exec web sh -exc 'cd /share; mkdir dir; chmod 2755 dir; echo from-guest > file; ! chmod 2755 file'
  [[ $(< share/file) = from-guest && -g share/dir && ! -g share/file ]]
}

nests_without_pci() {
  nova exec web sh -exc 'unshare -Urm mount -t tmpfs tmpfs /opt; [ "$(ls /proc/bus/pci)" = devices ]'
}

returns_exit_code() {
  touch share/stop
  [ "$(nova wait web)" = 7 ]
  eventually '! find_process qemu-system-aarch64'
  nova node stop
}

print_logs() {
  cd ~/.local/share/nova
  tail -n 20 node/node.log run/supervisors/*.log run/pods/*/*.log
}

as_user() {
  env --chdir /home/user HOME=/home/user USER=user setpriv --reuid user --regid user --init-groups bash "$0" "$1"
}

# Requires a seccomp filter and a jail.
is_sandboxed() {
  pid=$(find_process "$1")
  grep -E '^Seccomp:\s2$' "/proc/$pid/status"
  [[ -d /proc/$pid/root/usr && ! -e /proc/$pid/root/srv ]]
}

# Prints the PID of the newest process whose command line starts with this program.
find_process() {
  pgrep --newest --full "^([^ ]*/)?$1 "
}

eventually() {
  for _ in {1..30}; do
    if eval "$1"; then return; fi
    sleep 0.5
  done
  return 1
}

set -x
"$1"
