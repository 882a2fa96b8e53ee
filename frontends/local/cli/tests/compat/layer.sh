#!/bin/sh
# Builds a layer from Debian packages. Run it as root in new mount and PID namespaces.
#
#   layer.sh OUTPUT                    a base layer, like debian:slim with gosu and CA certificates
#   layer.sh OUTPUT BASE PACKAGE...    what `apt-get install` adds to that base
set -eu
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8
output=$1
shift
if [ $# = 0 ]; then
    exec mmdebstrap --variant=apt --format=tar --include=ca-certificates,gosu --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --dpkgopt='path-exclude=/usr/share/man/man*/*' bookworm "$output" http://deb.debian.org/debian
fi

mount -t tmpfs tmpfs /mnt
cd /mnt
mkdir lower upper work root
tar -xf "$1" --numeric-owner -C lower
shift
# Packages must not start their services, and PostgreSQL's entrypoint creates its own cluster.
printf '#!/bin/sh\nexit 101\n' > lower/usr/sbin/policy-rc.d
chmod +x lower/usr/sbin/policy-rc.d
mkdir -p lower/etc/postgresql-common/createcluster.d
echo 'create_main_cluster = false' > lower/etc/postgresql-common/createcluster.d/image.conf
cp --remove-destination /etc/hosts /etc/resolv.conf lower/etc
mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root
mount -t proc proc root/proc
mount --rbind /dev root/dev
chroot root sh -ec 'apt-get update; apt-get install -y --no-install-recommends "$@"; apt-get clean' sh "$@"
rm -rf root/var/lib/apt/lists/*
umount -l root
# overlayfs marks a deleted file with a character device.
find upper -type c -execdir sh -c 'rm "$1" && touch ".wh.${1#./}"' sh {} \;
tar -cf "$output" --numeric-owner -C upper .
