#!/bin/sh
# The OCI runtime of RUN steps: crun, with additions to the configuration that buildah has written.
#
# Variables are added here because buildah would record those of --env and --build-arg in the image.
set -eu

# The file is one line of JSON. Quotes in strings are escaped, so a key matches only itself.
edit() {
    # crun takes a namespace that maps every ID for the initial one, and would try to create device nodes.
    add_namespace=
    read -r _ _ mapped < /proc/self/uid_map
    if [ "$mapped" = 4294967295 ]; then
        ids='[{"containerID":0,"hostID":0,"size":4294967294}]'
        add_namespace='s|"namespaces":\[|"uidMappings":'$ids',"gidMappings":'$ids',&{"type":"user"},|'
    fi

    sed -i -e "$add_namespace" -f /nova-build/environment.sed "$1"
}

# buildah polls ten times per second, which takes a whole CPU under emulation.
if [ "$1" = state ]; then
    sleep 0.5
fi

previous=
for argument; do
    shift
    set -- "$@" "$argument"

    if [ "$previous" = --bundle ]; then
        edit "$argument/config.json"
        set -- "$@" --no-new-keyring
    fi
    previous=$argument
done

exec crun --cgroup-manager=disabled "$@"
