#!/bin/sh
# Publishes a package that prints "hello" in the current directory, the root of a web server.
set -eu
www=$PWD
cd "$(mktemp -d -p ..)"
case $1 in
greeting)
    echo hello > "$www/greeting"
    ;;
pypi)
    wheel=hello-1.0-py3-none-any.whl
    mkdir -p hello-1.0.dist-info "$www/simple/hello" "$www/packages"
    echo 'print("hello")' > hello.py
    printf 'Metadata-Version: 2.1\nName: hello\nVersion: 1.0\n' > hello-1.0.dist-info/METADATA
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' > hello-1.0.dist-info/WHEEL
    touch hello-1.0.dist-info/RECORD
    /usr/bin/python3 -m zipfile -c "$www/packages/$wheel" hello.py hello-1.0.dist-info
    echo "<!DOCTYPE html><a href='https://files.pythonhosted.org/packages/$wheel'>$wheel</a>" \
        > "$www/simple/hello/index.html"
    ;;
npm)
    fields='"name": "@scope/hello", "version": "1.0.0"'
    mkdir package "$www/@scope"
    echo 'console.log("hello")' > package/index.js
    echo "{$fields}" > package/package.json
    tar -czf "$www/hello-1.0.0.tgz" package
    dist='"dist": {"tarball": "https://registry.npmjs.org/hello-1.0.0.tgz"}'
    echo "{$fields, \"dist-tags\": {\"latest\": \"1.0.0\"}, \"versions\": {\"1.0.0\": {$fields, $dist}}}" \
        > "$www/@scope/hello"
    ;;
git)
    echo hello > greeting
    git init -q
    git add greeting
    git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -qm hello
    git clone -q --bare . "$www/acme/hello.git"
    ;;
apt)
    # apt percent-encodes these characters of a version.
    version=1.0+deb12u1~1
    index=$www/debian/dists/bookworm/main/binary-$(dpkg --print-architecture)
    mkdir -p DEBIAN usr/bin "$www/debian/pool" "$index"
    printf '#!/bin/sh\necho hello\n' > usr/bin/hello
    chmod 755 . usr/bin/hello
    printf 'Package: hello\nVersion: %s\nArchitecture: all\nMaintainer: test\nDescription: test\n' $version \
        > DEBIAN/control
    deb=pool/hello_${version}_all.deb
    dpkg-deb --build . "$www/debian/$deb"
    cp DEBIAN/control "$index/Packages"
    cd "$www/debian"
    printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n' $deb "$(stat -c %s $deb)" "$(sha256sum $deb)" >> "$index/Packages"
    ;;
esac
