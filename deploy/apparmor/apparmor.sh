#!/bin/sh
# Installs and loads nova's AppArmor profile if this host needs it, or removes it. Needs root.
#
# usage: apparmor.sh install|remove
set -eu
PATH=/usr/sbin:/usr/bin:/sbin:/bin

source=$(dirname "$0")/../../share/nova-runtime/apparmor/nova-runtime
profile=/etc/apparmor.d/nova-runtime

case ${1:-} in
install)
    [ -e /proc/sys/kernel/apparmor_restrict_unprivileged_userns ] || exit 0
    # AppArmor 3 cannot parse the profile, and its service would fail at boot.
    if [ ! -e /etc/apparmor.d/abi/4.0 ]; then
        echo "nova-runtime: skipped the AppArmor profile, which needs AppArmor 4.0" >&2
        exit 0
    fi

    apparmor_parser --skip-kernel-load --skip-cache "$source"
    install -m 644 "$source" $profile
    apparmor_parser --replace --skip-cache $profile
    ;;
remove)
    [ -e $profile ] || exit 0
    # This fails if the profile is not loaded.
    apparmor_parser --remove $profile || :
    rm $profile
    ;;
*)
    echo "usage: $0 install|remove" >&2
    exit 2
    ;;
esac
