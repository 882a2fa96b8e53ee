#!/bin/bash
# Checks an installed nova with two microVMs: a share, a published port, exec, a grant and a denial.
# nova requires KVM unless NOVA_ALLOW_EMULATION is set, as it is in the `package` test group.
#
# usage: smoke.sh BUSYBOX_IMAGE
set -euxo pipefail

image=$1
work=$(mktemp --directory --tmpdir=/var/tmp)
export NOVA_HOME=$work/state

clean_up() {
  nova rm --force client web || true
  nova node stop
  rm -rf "$work"
}

# Retries a command for two minutes, until its output contains the first argument.
prints() {
  local deadline=$((SECONDS + 120))
  until [[ $("${@:2}" 2>&1) = *"$1"* ]]; do
    ((SECONDS < deadline)) || return 1
    sleep 1
  done
}

trap clean_up EXIT
nova doctor

mkdir "$work/share"
echo from-host > "$work/share/index.html"
nova run -d --name web --expose 80 -p 18080:80 -v "$work/share:/share" "$image" httpd -f -h /share
prints from-host busybox wget -qO- http://127.0.0.1:18080

nova run -d --name client "$image" sleep 1000
if nova exec client wget -qO- http://web; then
  echo 'a call without a grant succeeded' >&2
  exit 1
fi
prints web nova observe --denied client

nova allow client web:80
prints from-host nova exec client wget -qO- http://web
