#!/bin/sh
# Installs the nova binaries in a Kata guest: add-to-guest.sh ROOTFS PROGRAMS
#
#   ROOTFS    input directory for Kata's image_builder.sh or initrd_builder.sh
#   PROGRAMS  directory with statically linked nova-init, nova-relay and nova-shim
#
# nova-init runs as a systemd service if possible, and before /sbin/init otherwise.
set -eu

if [ $# -ne 2 ]; then
  sed -n '2,7s/^# \{0,1\}//p' "$0" >&2
  exit 2
fi
rootfs=$1 programs=$2 script_dir=$(dirname "$0")
if [ ! -e "$rootfs/sbin/init" ] && [ ! -L "$rootfs/sbin/init" ]; then
  echo "add-to-guest.sh: $rootfs has no sbin/init: pass the directory built by Kata's rootfs.sh" >&2
  exit 1
fi

mkdir -p "$rootfs/nova"
for program in nova-init nova-relay nova-shim; do
  install -m 0755 "$programs/$program" "$rootfs/nova/$program"
done

units=usr/lib/systemd/system
if [ -e "$rootfs/$units/kata-containers.target" ]; then
  install -m 0644 "$script_dir/nova-init.service" "$rootfs/$units/nova-init.service"
  mkdir -p "$rootfs/$units/kata-containers.target.wants"
  ln -sf ../nova-init.service "$rootfs/$units/kata-containers.target.wants/nova-init.service"
  echo "installed nova-init as a service in $rootfs"
else
  # The kernel runs /sbin/init from a disk and /init from an initrd. Do not move a wrapper from an
  # earlier run, which would then exec itself in a loop.
  if [ -L "$rootfs/sbin/init" ] || ! grep -q /nova/nova-init "$rootfs/sbin/init"; then
    mv -f "$rootfs/sbin/init" "$rootfs/nova/init"
  fi
  ln -sfn sbin/init "$rootfs/init"
  cat > "$rootfs/sbin/init" <<'INIT'
#!/bin/sh
# The shell needs /dev/null to start a background job.
[ -c /dev/null ] || mknod -m 0666 /dev/null c 1 3
# Power off when nova-init exits, so that no container runs without its relay.
(/nova/nova-init --config vsock:15079; poweroff -f) &
exec /nova/init "$@"
INIT
  chmod 0755 "$rootfs/sbin/init"
  echo "wrapped /sbin/init in $rootfs to start nova-init first"
fi
