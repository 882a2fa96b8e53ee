#!/bin/bash
# Builds a Debian 12 tree with systemd and without nova: DIR/tree. Needs root.
#
# usage: image.sh DIR PACKAGES
#   DIR       an empty directory
#   PACKAGES  nova's dependencies, separated by commas
set -euo pipefail

mmdebstrap --variant=apt --dpkgopt=force-unsafe-io --include="systemd-sysv,dbus,curl,$2" bookworm "$1/tree"
