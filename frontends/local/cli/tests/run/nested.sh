# Runs as root in a microVM with --nested.
set -ex

fails() {
    if sh -c "$1"; then exit 1; fi
}

# The sandbox of Codex.
sandbox='bwrap --new-session --die-with-parent --ro-bind / / --dev /dev --bind /tmp /tmp --unshare-user --unshare-pid
    --unshare-net --proc /proc'

# /sys/firmware is fw_cfg, which has the initramfs and so the boot token.
check_confinement() {
    test "$(vsock-probe)" = control
    fails "echo '|/bin/true' > $1/sys/kernel/core_pattern"
    fails "echo /bin/true > $1/sys/kernel/modprobe"
    fails "echo 1 > $1/sys/fs/suid_dumpable"
    fails "head -c 1 $1/kcore"
    fails "grep -i token $1/cmdline"
    fails "grep -x -e init -e nova-relay $1/[0-9]*/comm"
    fails "ls $1/1/root/nova/guest.json"
    fails 'umount /sys/firmware'
    fails 'mount -t sysfs -o ro sysfs /tmp/new'
    fails 'mount -t devtmpfs devtmpfs /tmp/new'
    fails 'mknod /tmp/mem c 1 1'
    test -z "$(ls /sys/firmware)"
}

if [ "$1" = inner ]; then
    mount -t proc proc /tmp/proc
    check_confinement /tmp/proc
    echo 1 > /tmp/proc/sys/net/ipv4/ip_forward

    mount -t cgroup2 cgroup2 /tmp/new
    grep -qx 4096 /tmp/new/pids.max
    fails 'echo max > /tmp/new/pids.max'

    bindfs /etc /tmp/fuse
    cmp /etc/passwd /tmp/fuse/passwd
    exit
fi

mkdir /tmp/proc /tmp/new /tmp/fuse
$sandbox readlink /proc/self
su -s /bin/sh nobody -c "$(echo $sandbox) --disable-userns id -u"

check_confinement /proc
/usr/bin/unshare -UrmpnCf sh "$0" inner
