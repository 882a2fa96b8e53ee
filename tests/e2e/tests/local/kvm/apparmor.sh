# shellcheck shell=bash
# The steps for deploy/apparmor. Part of steps.sh.
#
# Debian's kernel enforces nova's profile, but lacks Ubuntu's restriction of unconfined programs. So
# these steps run under a profile that, like Ubuntu's unprivileged_userns, has no capabilities.

lib=/usr/local/lib/nova
wrapper="$lib/nova-unshare --user --map-root-user"

imitate_ubuntu() {
  # A host without the restriction gets no profile.
  $lib/apparmor.sh install
  [ ! -e /etc/apparmor.d/nova-runtime ]

  apparmor_parser --replace <<< 'abi <abi/4.0>,
    profile ubuntu flags=(attach_disconnected, mediate_deleted) {
      userns, network, unix, dbus, signal, ptrace, change_profile -> exempt,
      /{,**} rwlkm, /** pix,
    }'

  mount -t tmpfs sysctls /proc/sys/kernel
  echo 1 > /proc/sys/kernel/apparmor_restrict_unprivileged_userns
}

names_profile() {
  enter_restriction

  remedy="sudo $lib/apparmor.sh install"
  contains "$(fails nova doctor)" 'FAIL namespaces' "$remedy"
  contains "$(fails nova node start)" "$remedy"
  contains "$(NOVA_HOME=~/.local/empty fails nova pull $image)" "$remedy"
}

install_profile() {
  # AppArmor 3 lacks this file.
  mv /etc/apparmor.d/abi/4.0 /tmp/abi
  contains "$($lib/apparmor.sh install 2>&1)" 'needs AppArmor 4.0'
  [ ! -e /etc/apparmor.d/nova-runtime ]
  mv /tmp/abi /etc/apparmor.d/abi/4.0

  $lib/apparmor.sh install
  # Ubuntu's kernel also enforces the rules that this one ignores, such as those for Unix sockets.
  apparmor_parser --skip-kernel-load --skip-cache --Werror --kernel-features /etc/apparmor.d/abi/4.0 \
    /etc/apparmor.d/nova-runtime
}

ignores_private_copy() {
  enter_restriction

  mkdir -p ~/.local/lib/nova
  cp $lib/{nova,nova-unshare} ~/.local/lib/nova
  contains "$(fails ~/.local/lib/nova/nova node start)" 'install --prefix /usr/local'
}

# The mount would keep user namespaces from mounting /proc.
restore_sysctls() {
  umount /proc/sys/kernel
}

lends_nothing() {
  enter_restriction
  mkdir -p ~/.local/own
  cd ~/.local/own
  cp /usr/bin/unshare intruder

  # The control: the same program succeeds under its own path.
  $wrapper unshare --user --net true
  contains "$(fails $wrapper ./intruder --user true)" 'unshare failed: Permission denied'
  contains "$(fails $wrapper ./intruder --net true)" 'unshare failed: Operation not permitted'
  contains "$(fails $wrapper --net ip link set lo up)" 'Operation not permitted'
  contains "$(fails $wrapper --root=. /intruder)" 'cannot change root directory'
  # Neither BusyBox's own profile nor a second call of the wrapper leads out.
  contains "$(fails $wrapper busybox unshare --user true)" 'Permission denied'
  contains "$(fails $wrapper $wrapper true)" 'unshare failed: Permission denied'

  cp intruder unshare
  contains "$(PATH=$PWD fails $wrapper /bin/true)" 'Permission denied'
  rm unshare

  cp /usr/lib/*/libz.so.1 preload.so
  maps=$(LD_PRELOAD=$PWD/preload.so $wrapper --fork sh -c 'cat /proc/$PPID/maps')
  [[ $maps = */usr/bin/unshare* && $maps != *preload.so* ]]

  # The launcher mounts the caller's program at a path that the node's profile trusts.
  cp intruder nova-init
  launch=$(jq --null-input '{
    network: "own", command: ["/run/nova/bin/nova-init", "--net", "true"],
    mounts: {stage: "stage", config: "/etc/hostname", programs: ".", link: {muxer: "."}, hide: []}}')
  contains "$(fails $wrapper $lib/nova-agent launch "$launch" <<< start)" 'unshare failed: Operation not permitted'

  cp /usr/bin/crun crun
  NOVA_PATH=$PWD nova node start
  contains "$(fails $run_container --rm $image true)" "cannot bind-mount $PWD/crun"
  nova node stop
}

# A change of profile clears the parent-death signal.
jail_ends_with_parent() {
  enter_restriction

  launch='{"parent": 1, "network": "own", "command": ["/usr/bin/sleep", "4242"],
    "jail": {"role": "repository_tool", "paths": {}, "files": {}, "env": {}}}'
  $wrapper --pid --fork $lib/nova-agent launch "$launch" &
  eventually 'pgrep --full "^/usr/bin/sleep 4242"'
  kill -KILL $!
  eventually '! pgrep --full "^/usr/bin/sleep 4242"'
}

runs_container_under_profile() {
  enter_restriction
  # The import of an image also needs a user namespace.
  export NOVA_HOME=~/.local/empty
  nova doctor --json | jq --exit-status '.microvm and .container'

  git init ~/.local/repo
  cd ~/.local/repo
  git -c user.name=user -c user.email=user@example.com commit --allow-empty --message first

  $run_container -d --name web --init --repo . -v ~/share:/share:ro -v data:/data $image sleep 1000000
  nova exec web sh -exc '
    grep nova-restricted /proc/self/attr/current
    grep from-host /share/index.html
    mkdir -p /usr/bin && ln /bin/busybox /usr/bin/timeout
    echo work > file && chmod 600 file && chown nobody file /data
    su -s /bin/sh -c "touch /data/file" nobody'
  nova exec --tty --user nobody web tty
  nova cp web:/data/file ../copied

  nova fetch web
  [ "$(git show nova/web:file)" = work ]
  # The node itself reads the repository before it removes this one.
  $run_container --rm --repo . --record --security-opt no-new-privileges $image true
  [ "$(nova ps --all --json | jq length)" = 1 ]
  stop_node
}

runs_microvm_under_profile() {
  enter_restriction

  rm -f share/output
  start_workload
  uses_kvm
  eventually calls_upstream

  for program in qemu-system-x86_64 nova-supervisor; do
    grep nova-restricted "/proc/$(find_process $program)/attr/current"
  done
  stop_node
}

# `cargo xtask demo` and `cargo xtask test` use this script.
exempts_one_run() {
  as_user='setpriv --reuid user aa-exec --profile ubuntu --'
  sleep 1000 &
  sh /mnt/exempt.sh exempt $!

  $as_user aa-exec --profile exempt -- unshare --map-root-user --net ip link set lo up
  fails $as_user unshare --map-root-user --net ip link set lo up

  kill $!
  eventually '! grep ^exempt /sys/kernel/security/apparmor/profiles'
}

remove_profile() {
  $lib/apparmor.sh remove

  [ ! -e /etc/apparmor.d/nova-runtime ]
  fails grep ^nova- /sys/kernel/security/apparmor/profiles
}

enter_restriction() {
  echo 'changeprofile ubuntu' > /proc/self/attr/apparmor/current
  fails unshare --map-root-user --net true
}
