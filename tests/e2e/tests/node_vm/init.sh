#!/bin/sh
# PID 1 of the VM that acts as a node.
export PATH=/usr/bin:/bin:/sbin
/bin/busybox --install -s /bin
mount -t proc none /proc
mount -t sysfs none /sys
mount -t devtmpfs none /dev
ip link set lo up
for module in veth vsock vmw_vsock_virtio_transport_common vhost_iotlb vhost vhost_vsock; do
    file=/lib/modules/$(uname -r)/kernel/$module.ko
    [ ! -e "$file" ] || insmod "$file"
done
/nova/nova-scenario node-vm
poweroff -f
