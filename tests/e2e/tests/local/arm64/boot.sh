#!/bin/bash
# Runs the host of image.sh on an emulated arm64 CPU that supports KVM, and prints its console. The host runs
# SHARE/steps.sh and powers off. It has no network device, and writes to its disk are discarded.
#
# usage: boot.sh IMAGE SHARE
#   SHARE  a directory that the host sees as /mnt
set -euo pipefail
image=$1 share=$2

# The host's clocks run at a tenth of real time, so that nova's timeouts suit the emulated CPU.
export FAKETIME='+0 x0.1' FAKETIME_DONT_FAKE_MONOTONIC=0 NO_FAKE_STAT=1
export LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1'

exec qemu-system-aarch64 -no-user-config -nodefaults -display none -no-reboot -serial stdio \
  -machine virt,virtualization=on,gic-version=3 -accel tcg,tb-size=512 -cpu neoverse-n1 -m 3g \
  -kernel "$image/vmlinuz" -initrd "$image/initrd" \
  -append 'console=ttyAMA0 quiet panic=-1 mitigations=off cryptomgr.notests' \
  -drive "file=$image/disk.img,format=raw,if=none,id=disk,snapshot=on" -device virtio-blk-device,drive=disk \
  -fsdev "local,id=share,path=$share,security_model=none,readonly=on" \
  -device virtio-9p-device,fsdev=share,mount_tag=share
