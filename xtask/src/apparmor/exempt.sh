#!/bin/sh
# Loads an AppArmor profile that allows user namespaces, until a process has exited. It attaches to
# no program. Needs root.
#
# usage: exempt.sh PROFILE_NAME PID
set -eu
PATH=/usr/sbin:/usr/bin:/sbin:/bin
export profile="abi <abi/4.0>, profile $1 flags=(unconfined) { userns, }" pid="$2"

echo "$profile" | apparmor_parser --replace --skip-cache

# sudo closes its terminal when this script exits.
trap '' HUP
cd /
setsid --fork sh -c '
    while [ -e "/proc/$pid" ]; do sleep 1; done
    echo "$profile" | apparmor_parser --remove' < /dev/null > /dev/null 2>&1
