#!/bin/sh
# Kata's shim runs this in place of QEMU, which then runs in nova's jail.
qemu=/opt/kata/bin/qemu-system-$(uname -m)

exec /usr/lib/nova/nova-agent jail-qemu "/proc/$PPID/exe" "$qemu" -- "$@"
