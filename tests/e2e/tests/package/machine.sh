#!/bin/bash
# Boots a copy of a Debian tree with systemd as PID 1, and again after each reboot. Runs until its
# standard input is closed.
#
# usage: machine.sh TREE DIR CGROUP
#   DIR     an empty directory with a subdirectory `share`, which the machine sees as /mnt
#   CGROUP  a cgroup v2 directory to create; the machine sees no other part of the hierarchy
set -euo pipefail
tree=$1 dir=$2 cgroup=$3

# Network namespaces do not isolate vsock, so the machine must not reach that of the host.
deny_vsock='
import errno, os, seccomp, socket, sys
rules = seccomp.SyscallFilter(seccomp.ALLOW)
rules.set_attr(seccomp.Attr.CTL_NNP, 0)
rules.add_rule(seccomp.ERRNO(errno.EAFNOSUPPORT), "socket", seccomp.Arg(0, seccomp.EQ, socket.AF_VSOCK))
rules.load()
os.execvp(sys.argv[1], sys.argv[1:])'

boot() {
  umount --recursive /sys/fs/cgroup
  mount -t cgroup2 none /sys/fs/cgroup
  mount -t tmpfs none /run
  mkdir "$2"/{upper,work,root}
  mount -t overlay none -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$2/root"
  # systemd-nspawn exits with 133 when the machine reboots.
  until
    SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 systemd-nspawn --boot --directory "$2/root" --bind-ro "$2/share:/mnt" \
      --machine nova --keep-unit --register=no --link-journal=no --private-network --console=passive \
      --system-call-filter='seccomp landlock_create_ruleset landlock_add_rule landlock_restrict_self'
    [ $? != 133 ]
  do :; done
}

clean_up() {
  echo 1 > "$cgroup/cgroup.kill"
  while grep -q 'populated 1' "$cgroup/cgroup.events"; do sleep 0.1; done
  find "$cgroup" -depth -type d -delete
}

mkdir "$cgroup"
trap clean_up EXIT
(
  echo $BASHPID > "$cgroup/cgroup.procs"
  exec /usr/bin/python3 -c "$deny_vsock" unshare --cgroup --pid --fork --mount-proc \
    bash -euc "$(declare -f boot); boot \"\$@\"" bash "$tree" "$dir"
) < /dev/null > /dev/null &
disown
cat > /dev/null
