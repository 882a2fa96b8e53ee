#!/bin/bash
# Builds a Debian 13 host without nova: DIR/{tree,disk.img,vmlinuz,initrd,key}. Needs root.
#
# usage: image.sh DIR PACKAGES
#   DIR       an empty directory
#   PACKAGES  nova's dependencies, separated by commas
set -euo pipefail
cd "$1"
umask 022

# The kernel is unpacked rather than installed, which would generate a large initramfs.
download_kernel='export APT_CONFIG=$MMDEBSTRAP_APT_CONFIG
  apt-get download $(apt-cache depends linux-image-amd64 | grep -o "linux-image-[0-9].*")'
mmdebstrap --variant=apt --dpkgopt=force-unsafe-io --customize-hook="$download_kernel" \
  --include="apparmor,dbus,dbus-user-session,git,jq,kmod,libpam-systemd,openssh-server,systemd-sysv,udev,$2" \
  trixie tree
dpkg-deb --fsys-tarfile linux-image-*.deb |
  tar --extract --directory tree --keep-directory-symlink --exclude={gpu,media,sound,wireless}
rm linux-image-*.deb
release=$(ls tree/lib/modules)
chroot tree depmod "$release"
mv "tree/boot/vmlinuz-$release" vmlinuz

ssh-keygen -q -t ed25519 -N '' -C nova-test -f key
cp key.pub tree/etc/ssh/authorized_keys
echo 'AuthorizedKeysFile /etc/ssh/authorized_keys' > tree/etc/ssh/sshd_config.d/test.conf
# This is QEMU's address for the first NIC.
printf '[Match]\nMACAddress=52:54:00:12:34:56\n[Network]\nAddress=10.0.2.15/24\n' > tree/etc/systemd/network/uplink.network
echo kvm-host > tree/etc/hostname
echo '127.0.0.1 localhost kvm-host' > tree/etc/hosts
echo 'nameserver 10.0.2.3' > tree/etc/resolv.conf
echo 'share /mnt 9p ro,trans=virtio,msize=512000' > tree/etc/fstab
chroot tree useradd --create-home --shell /bin/bash user
chroot tree systemctl enable systemd-networkd
# These only cost time under emulation.
chroot tree systemctl mask e2scrub_reap getty.target ldconfig systemd-networkd-wait-online timers.target

mkdir -p initramfs/{dev,root}
cp tree/usr/bin/busybox initramfs
modules=$(chroot tree modprobe --set-version "$release" --all --show-depends virtio_pci virtio_blk crc32c_generic ext4)
{
  echo '#!/busybox sh'
  for module in $(awk '$1 == "insmod" && !seen[$2]++ { print $2 }' <<< "$modules"); do
    name=$(basename "$module" .xz)
    xz --decompress < "tree$module" > "initramfs/$name"
    echo "/busybox insmod /$name"
  done
  echo '/busybox mount -t devtmpfs dev /dev'
  echo '/busybox mount -t ext4 /dev/vda /root'
  echo 'exec /busybox switch_root /root /sbin/init'
} > initramfs/init
chmod +x initramfs/init
(cd initramfs && find . | ./busybox cpio -o -H newc) > initrd

mkfs.ext4 -q -d tree disk.img 16G
