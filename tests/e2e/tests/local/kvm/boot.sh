#!/bin/bash
# Runs the host of image.sh on an emulated CPU with AMD SVM. Writes to its disk are discarded, and
# it cannot open connections.
#
# usage: [SLOWDOWN=10] boot.sh IMAGE DIR PORT [QEMU OPTION]...
#   DIR   receives the logs and QEMU's monitor socket; the host sees DIR/share as /mnt
#   PORT  a loopback port that leads to the host's SSH server
set -euo pipefail
image=$1 port=$3
cd "$2"

# The image's own QEMU, so that SVM is emulated in the same way on every machine.
usr=$image/tree/usr
lib=$usr/lib/x86_64-linux-gnu
export QEMU_MODULE_DIR=$lib/qemu TMPDIR=$PWD

# The host's clocks run SLOWDOWN times slower, so that nova's timeouts suit the emulated CPU. -icount
# would also do that, but QEMU then delivers some interrupts twice to a nested guest, which deadlocks:
# helper_vmrun() leaves exception_index set.
speed=$(awk "BEGIN { print 1 / ${SLOWDOWN:-10} }")
export FAKETIME="+0 x$speed" FAKETIME_DONT_FAKE_MONOTONIC=0 NO_FAKE_STAT=1
faketime=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1

exec "$lib/ld-linux-x86-64.so.2" --library-path "$lib" --preload $faketime "$usr/bin/qemu-system-x86_64" \
  -L "$usr/share/qemu" -L "$usr/share/seabios" -no-user-config -nodefaults -display none -no-reboot \
  -machine q35 -accel tcg,tb-size=512 -cpu max,la57=off -m 3g \
  -kernel "$image/vmlinuz" -initrd "$image/initrd" \
  -append 'console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests no_timer_check tsc=reliable' \
  -drive "file=$image/disk.img,format=raw,if=virtio,snapshot=on" \
  -virtfs local,path=share,mount_tag=share,security_model=none,readonly=on \
  -netdev "user,id=uplink,restrict=on,ipv6=off,hostfwd=tcp:127.0.0.1:$port-:22" \
  -device virtio-net-pci,netdev=uplink,romfile= -device virtio-rng-pci \
  -serial file:serial.log -monitor unix:monitor.sock,server=on,wait=off -pidfile pid "${@:4}" \
  < /dev/null > qemu.log 2>&1
