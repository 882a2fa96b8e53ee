# Functions that build a signed Debian archive in the current directory, for tests.rs.
set -eu
export GNUPGHOME="$PWD/gnupg"
trap 'gpgconf --kill gpg-agent' EXIT

# Creates the keys "debian" and "attacker", and prints the fingerprint of the first.
create_keys() {
    mkdir -m 700 gnupg
    for name in debian attacker; do
        gpg --batch --passphrase '' --quick-generate-key $name ed25519
    done
    gpg --with-colons --list-keys debian | awk -F: '$1 == "fpr" { print $10 }'
}

# package NAME VERSION DEPENDS: packs the directory "tree", and prints the entry for the index.
package() {
    mkdir -p pool tree/DEBIAN
    printf 'Package: %s\nVersion: %s\nDepends: %s\nArchitecture: all\n' "$@" | tee tree/DEBIAN/control
    dpkg-deb -Zxz -z0 --nocheck --build tree "pool/$1_$2.deb" >&2
    printf 'Filename: %s\nSHA256: %s\n\n' "pool/$1_$2.deb" "$(digest "pool/$1_$2.deb")"
    rm -r tree
}

keyring() {
    mkdir -p tree/usr/share/keyrings
    gpg --export > tree/usr/share/keyrings/debian-archive-keyring.pgp
    package debian-archive-keyring 1 base-files
}

# kernel VERSION
kernel() {
    mkdir -p tree/boot "tree/usr/lib/modules/$1"
    touch "tree/boot/vmlinuz-$1"
    package "linux-image-$1" "$1-1" kmod
    package "linux-image-cloud-$ARCH" "$1-1" "linux-base, linux-image-$1 (= $1-1)"
}

# publish SUITE [KERNEL_VERSION]
publish() {
    index=main/binary-$ARCH/Packages.xz
    mkdir -p "dists/$1/${index%/*}"
    if [ "$1" = stable ]; then keyring; fi > Packages
    if [ $# = 2 ]; then kernel "$2"; fi >> Packages
    xz -0 < Packages > "dists/$1/$index"

    printf 'Codename: %s\nSHA256:\n %s 0 %s\n' "$1" "$(digest "dists/$1/$index")" "$index" > "dists/$1/Release"
    sign "$1" debian
}

# sign SUITE KEY
sign() {
    gpg --local-user "$2" --clearsign < "dists/$1/Release" > "dists/$1/InRelease"
}

# splice SUITE: replaces the signature with a complete signed message about something else.
splice() {
    sed -i '/BEGIN PGP SIGNATURE/,$d' "dists/$1/InRelease"
    echo other | gpg --local-user debian --armor --sign | sed s/MESSAGE/SIGNATURE/ >> "dists/$1/InRelease"
}

digest() {
    sha256sum "$1" | cut -d ' ' -f 1
}
