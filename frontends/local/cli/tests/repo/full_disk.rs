//! Fetches from a state directory whose disk is full.

use super::{CONTAINER, exec, set_up};
use crate::common::{Host, sh};

/// Puts the state directory and a clone on a small disk, and runs `script` in a copy of that clone.
fn work_on_small_disk(host: &Host, script: &str) {
    sh("mkdir /mnt/user/.local; mount -t tmpfs -o size=150m,uid=65534,gid=65534,mode=700 tmpfs /mnt/user/.local");
    sh("mount -t tmpfs tmpfs /dev/shm");
    let image = set_up(host);
    host.script("git clone app ~/.local/app");

    host.nova(&format!("{CONTAINER} -d --name fix --repo /mnt/user/.local/app {image} sleep 1d"));
    exec(host, script);
}

fn fill_disk(host: &Host) {
    host.script("nova kill fix; nova node stop; ! cat /dev/zero > ~/.local/filler");
}

#[test]
#[ignore = "needs root and nova tools"]
fn full_disk_omits_large_files() {
    let Some(host) = Host::enter(&full_disk_omits_large_files).map(Host::rootless) else { return };
    work_on_small_disk(
        &host,
        "echo committed > src/a; git commit -am third; echo new > new
         head -c 20000000 /dev/urandom > core; head -c 10000000 /dev/urandom > b",
    );
    fill_disk(&host);

    let omitted = host.json("fetch --json fix")["omitted"].take();
    assert_eq!(omitted[0], "\"core\", which does not fit on the disk");
    assert_eq!(omitted[1], "\"b\", which does not fit on the disk");

    let files = host.script("git -C ~/.local/app show nova/fix~:src/a nova/fix:new nova/fix:b");
    assert_eq!(files, "committed\nnew\ntwo\n");
    assert!(host.error("rm fix").contains("leaves out \"core\""));

    // Another disk takes all of it, even if the node has no reserve left.
    host.script("nova node stop; : > $NOVA_HOME/node/reserve; ! cat /dev/zero >> ~/.local/filler");
    host.nova("fetch --repo app fix");
    assert_eq!(host.script("git -C app cat-file -s nova/fix:core; ls /dev/shm"), "20000000\n");

    host.script("touch app/.git/refs/nova/fix.lock");
    assert!(host.error("fetch --repo app fix").contains("cannot lock ref"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn full_disk_omits_large_commits() {
    let Some(host) = Host::enter(&full_disk_omits_large_commits).map(Host::rootless) else { return };
    work_on_small_disk(&host, "echo work > b; head -c 15000000 /dev/urandom > core; git add .; git commit -m third");
    fill_disk(&host);

    let omitted = host.json("fetch --json fix")["omitted"].take();
    assert_eq!(omitted[0], "its commits, which do not fit on the disk");
    assert_eq!(host.script("git -C ~/.local/app diff --name-only HEAD nova/fix"), "b\n");
    assert!(host.error("rm fix").contains("--discard"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn full_disk_keeps_merged_files() {
    let Some(host) = Host::enter(&full_disk_keeps_merged_files).map(Host::rootless) else { return };
    work_on_small_disk(&host, "head -c 8000000 /dev/urandom > data");
    host.script("nova fetch fix; cd ~/.local/app; git merge nova/fix; test -s data");
    exec(&host, "echo more > b");
    fill_disk(&host);

    assert_eq!(host.json("fetch --json fix")["omitted"][0], "\"data\", which does not fit on the disk");
    assert_eq!(host.script("git -C ~/.local/app diff --name-only HEAD...nova/fix"), "b\n");
}
