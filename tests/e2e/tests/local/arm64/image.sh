#!/bin/bash
# Builds an arm64 Debian 13 host without nova: DIR/{disk.img,vmlinuz,initrd}. Needs root.
# The packages are only unpacked, so no arm64 program runs here, and the host has no systemd.
#
# usage: image.sh DIR PACKAGES
#   DIR       an empty directory
#   PACKAGES  nova's dependencies, separated by commas
set -euo pipefail
cd "$1"
umask 022

# The host has 16 KiB pages, and nova's guests have 4 KiB pages.
download_kernel='export APT_CONFIG=$MMDEBSTRAP_APT_CONFIG
  apt-get download $(apt-cache depends linux-image-arm64-16k | grep -o "linux-image-[0-9].*")'
mmdebstrap --variant=extract --architectures=arm64 --extract-hook="$download_kernel" \
  --include="base-files,bash,coreutils,dash,grep,jq,kmod,libc-bin,mount,tar,virtiofsd,$2" trixie tree

dpkg-deb --fsys-tarfile linux-image-*.deb |
  tar --extract --directory tree --keep-directory-symlink --wildcards ./boot '*/modules.*' \
    '*/kernel/'{crypto,fs,lib,net/9p,drivers/block,drivers/virtio} '*/drivers/net/'{tun,veth}'.*'
release=$(ls tree/lib/modules)
depmod --basedir tree "$release"
mv "tree/boot/vmlinuz-$release" vmlinuz

# The work of the packages' installation scripts.
printf 'root:x:0:0::/root:/bin/bash\nuser:x:1000:1000::/home/user:/bin/bash\n' > tree/etc/passwd
printf 'root:x:0:\nkvm:x:100:user\nuser:x:1000:\n' > tree/etc/group
echo user:100000:65536 | tee tree/etc/subuid > tree/etc/subgid
echo '127.0.0.1 localhost' > tree/etc/hosts
echo 'nameserver 127.0.0.1' > tree/etc/resolv.conf
cat tree/usr/share/ca-certificates/mozilla/* > tree/etc/ssl/certs/ca-certificates.crt
install --directory --owner 1000 --group 1000 tree/home/user
mkdir -p tree/{mnt,srv,usr/local/bin}
ln -s /usr/libexec/virtiofsd tree/usr/local/bin

mkdir -p initramfs/{dev,root}
cp tree/usr/bin/busybox initramfs
modules=$(modprobe --dirname "$PWD/tree" --set-version "$release" --all --show-depends \
  virtio_mmio virtio_blk crc32c_generic ext4 9pnet_virtio 9p)
{
  echo '#!/busybox sh'
  for module in $(grep -o '/lib/modules/[^ ]*' <<< "$modules" | awk '!seen[$0]++'); do
    name=$(basename "$module" .xz)
    xz --decompress < "tree$module" > "initramfs/$name"
    echo "/busybox insmod /$name"
  done
  echo '/busybox mount -t devtmpfs dev /dev'
  echo '/busybox mount -t ext4 /dev/vda /root'
  echo '/busybox mount -t 9p -o ro,trans=virtio,msize=512000 share /root/mnt'
  echo '/busybox mount --move /dev /root/dev'
  echo 'exec /busybox switch_root /root /bin/bash /mnt/steps.sh init'
} > initramfs/init
chmod +x initramfs/init
(cd initramfs && find . | busybox cpio -o -H newc) > initrd

mkfs.ext4 -q -d tree disk.img 16G
rm -rf --one-file-system initramfs linux-image-*.deb tree
