#!/bin/bash
# Runs a command as root of a private host, which has an installation in /usr/local and no network.
# Its processes and its changes to /etc, /run and /var end with the command.
#
# usage: host.sh INSTALLATION COMMAND...
set -euo pipefail

if [ $$ != 1 ]; then
    exec unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"
fi

installation=$1
shift
umask 022
unset {http,https,all,no}_proxy {HTTP,HTTPS,ALL,NO}_PROXY

# The host has no service manager, so this runs the installed units' programs directly. The package
# group runs the same scenario under systemd.
systemctl() {
    local verb=$1 unit
    shift

    for unit; do
        [ "$verb" = start ] || stop_unit "$unit"
        start_unit "$unit"
    done
}

start_unit() {
    local instance=${1#*@}
    case $1 in
    nova-network)
        sed -n 's/\$\$/$/g; s/^ExecStart=//p' /usr/local/lib/systemd/system/nova-network.service | sh -e
        ;;
    nova-supervisor@?)
        ip netns exec nova setpriv --reuid nova --regid nova --clear-groups \
            --inh-caps +net_bind_service --ambient-caps +net_bind_service \
            nova-supervisor run --config "/etc/nova/supervisor-$instance.toml" >> "/run/$1.log" 2>&1 &
        echo $! > "/run/$1.pid"
        until nova-supervisor metrics --socket "/run/nova/$instance/admin.sock" &> /dev/null; do
            kill -0 $!
            sleep 0.2
        done
        ;;
    nova-syscall-supervisor)
        install -d -o nova-syscalls /run/nova/syscalls
        setpriv --reuid nova-syscalls --regid nova-syscalls --groups nova \
            nova-syscall-supervisor run --config /etc/nova/syscalls.toml >> "/run/$1.log" 2>&1 &
        echo $! > "/run/$1.pid"
        until nova-syscall-supervisor metrics &> /dev/null; do
            kill -0 $!
            sleep 0.2
        done
        ;;
    *)
        return 1
        ;;
    esac
}

stop_unit() {
    local pid
    pid=$(< "/run/$1.pid")
    kill "$pid"
    wait "$pid"
}

export -f systemctl start_unit stop_unit
export PATH=/usr/local/bin:$PATH:/usr/sbin

ip link set lo up
mount -t tmpfs -o mode=0755 none /run
mount --bind -o ro "$installation" /usr/local

for dir in /etc /var/lib /var/log; do
    mkdir -p /run/layers$dir/{upper,work}
    mount -t overlay -o "lowerdir=$dir,upperdir=/run/layers$dir/upper,workdir=/run/layers$dir/work" none $dir
    # Hides the files of a node on the real host.
    mount --mkdir -t tmpfs -o mode=0755 none $dir/nova
done

# As "Install the tarball" in docs/install.md.
systemd-sysusers nova.conf
systemd-tmpfiles --create nova.conf
cp /usr/local/share/nova-runtime/etc/* /etc/nova/

# This shell remains PID 1, and reaps the orphans.
"$@"
