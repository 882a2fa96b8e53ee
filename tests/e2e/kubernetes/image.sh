#!/usr/bin/env bash
# Prints the archive of the image localhost/NAME:1: image.sh NAME [PROGRAM[=ALIAS] | DIRECTORY]...
# It has busybox, these programs and directories of the host, and the shared libraries that they need.
set -euo pipefail
name=$1
shift
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
root=$work/root
mkdir -p "$root"/{etc,usr/bin}
mkdir --mode=1777 "$root/tmp"
ln -s usr/bin "$root/bin"
printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n' >"$root/etc/passwd"
printf 'root:x:0:\nnogroup:x:65534:\n' >"$root/etc/group"
for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$root/bin/$applet"; done
for item in busybox "$@"; do
  if [[ -d $item ]]; then
    cp --recursive --parents "$item" "$root"
  else
    alias=${item#*=}
    cp --remove-destination "$(command -v "${item%=*}")" "$root/bin/${alias##*/}"
  fi
done
find "$root" -type f \( -path "$root/usr/bin/*" -o -name '*.so' \) -exec ldd {} + 2>/dev/null |
  sed -n 's/^\t.*\B\(\/[^ ]*\) (0x.*/\1/p' | sort -u | xargs -r cp --dereference --parents -t "$root" || :

cd "$work"
tar --directory root --sort=name --owner=0 --group=0 --mode=a+rX --mtime=@0 --create --file layer.tar .
cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Cmd": ["/bin/sleep", "2147483647"], "Env": ["PATH=/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <layer.tar | cut --characters=-64)"]}}
END
echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"localhost/$name:1\"], \"Layers\": [\"layer.tar\"]}]" >manifest.json
tar --create manifest.json config.json layer.tar
