# The commands that run in the builder. The first argument names a function.
set -eu

work=/nova-build
export CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
# buildah keeps the directories of `RUN --mount=type=cache` here.
export TMPDIR=/var/lib/containers/tmp

# Replaces the image's own configuration, and prints the environment.
prepare() {
    for program in buildah crun; do
        command -v $program > /dev/null || { echo "the builder image has no $program" >&2; exit 127; }
    done

    mkdir -p $work/context $work/trust $TMPDIR /etc/containers /var/tmp
    cp -L /run/nova/trust/* $work/trust

    # Newer versions of buildah insist on finding netavark, although steps use the builder's own network.
    ln -sf /bin/false $work/netavark
    printf '%s\n' '[engine]' "helper_binaries_dir = ['$work']" > $CONTAINERS_CONF

    # buildah falls back to .dockerignore if this file has no pattern.
    echo .nova-matches-nothing > $work/ignore
    : > /etc/containers/mounts.conf
    echo root:1:65535 > /etc/subuid
    echo root:1:65535 > /etc/subgid
    echo '{"default": [{"type": "insecureAcceptAnything"}]}' > /etc/containers/policy.json
    printf '%s\n' '[storage]' 'driver = "overlay"' 'graphroot = "/var/lib/containers/storage"' \
        'runroot = "/run/containers"' > $CONTAINERS_STORAGE_CONF

    # An interrupted build leaves its containers in the cache.
    if [ -e $TMPDIR/unfinished ]; then
        buildah rm --all > /dev/null
        rm -rf $TMPDIR/buildah[0-9]*
    fi

    env
}

list_images() {
    if [ -d /var/lib/containers/storage ]; then
        buildah images --all --quiet --no-trunc
    fi
}

build() {
    : > $TMPDIR/unfinished
    for base in $work/bases/*; do
        [ -d "$base" ] || continue
        printf 'Unpacking %.12s\n' "${base##*/}" >&2
        buildah pull --quiet "dir:$base" > /dev/null
        rm -r "$base"
    done

    # The builder's own seccomp filter applies to the steps. A mount below /dev leaves no directory in a layer.
    buildah build --layers --force-rm --format docker --pull-never --iidfile $work/id --file $work/Dockerfile \
        --isolation oci --runtime $work/runtime --cgroup-manager cgroupfs --network host \
        --security-opt seccomp=unconfined --ulimit "nofile=$(ulimit -n):$(ulimit -n)" \
        --volume $work/trust:/dev/nova:ro "$@" $work/context >&2
    rm $TMPDIR/unfinished
}

save() {
    buildah push --quiet "$(cat $work/id)" docker-archive:/dev/stdout
}

"$@"
