#!/bin/bash
# Unpacks Debian 12's compilers for arm64 into DIR, and writes DIR/cross/{rustc,cc,ar,strip}. They run on
# an x86-64 host with glibc 2.36 or later. Nothing is installed on the host.
#
# usage: toolchain.sh DIR
set -euo pipefail
root=$1

mmdebstrap --variant=extract --architectures=amd64,arm64 \
  --include=rustc-web,libstd-rust-web-dev:arm64,gcc-aarch64-linux-gnu,libc6-dev-arm64-cross \
  bookworm "$root"

# The host's libraries come first, because libc must match the host's loader.
libraries=/usr/lib/x86_64-linux-gnu:$root/usr/lib/x86_64-linux-gnu:$root/usr/lib

wrap() {
  local wrapper=$root/cross/$1
  shift
  printf '#!/bin/sh\nLD_LIBRARY_PATH=%s exec %s "$@"\n' "${libraries@Q}" "${*@Q}" > "$wrapper"
  chmod +x "$wrapper"
}

mkdir "$root/cross"
wrap rustc "$root/usr/bin/rustc" --sysroot "$root/usr"
wrap cc "$root/usr/bin/aarch64-linux-gnu-gcc" --sysroot "$root"
wrap ar "$root/usr/bin/aarch64-linux-gnu-ar"
wrap strip "$root/usr/bin/aarch64-linux-gnu-strip"
