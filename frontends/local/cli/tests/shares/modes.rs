//! Owners and modes of files in a microVM's share.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use nova_testkit::oci::{Layer, busybox};

use crate::common::Host;

/// The owner of the share.
const OWNER: u32 = 65534;
/// Acts as a database's entrypoint, then tries to leave setuid and setgid programs behind.
const SCRIPT: &str = "cd /data; chown 999:999 .; chmod 700 .; touch by-root
    /usr/bin/setpriv --reuid 999 --regid 999 --clear-groups sh -ec 'echo saved >> dump; test -O . -a -G dump'
    for mode in 4755 2755; do if chmod $mode by-root; then exit 1; fi; done
    chmod 4755 /script; if cp /script copy || mknod -m 4755 fifo p; then exit 1; fi
    mkdir -p group; chmod 2770 group; touch own; test -O own; rm own
    echo changed >> setuid; mkdir -p setgid/new; cat dump";

fn check_owners_and_modes(host: &Host, subordinate_id: u32) {
    let data = host.dir().join("data");
    fs::create_dir_all(data.join("setgid")).unwrap();
    fs::write(data.join("setuid"), "").unwrap();

    for (name, mode) in [("", 0o755), ("setuid", 0o6755), ("setgid", 0o2775)] {
        chown(data.join(name), Some(OWNER), Some(OWNER)).unwrap();
        fs::set_permissions(data.join(name), Permissions::from_mode(mode)).unwrap();
    }

    let layer = Layer::new().program("setpriv").file("script", 0o644, SCRIPT);
    let image = busybox().layer(layer).write(&host.dir().join("db"));
    let run = format!("run --rm -v ./data:/data {image} sh -e /script");
    assert_eq!(host.nova(&run), "saved\n");

    let stat = |name| data.join(name).metadata().map(|meta| (meta.uid(), meta.gid(), meta.mode() & 0o7777)).unwrap();
    assert_eq!(stat("dump"), (subordinate_id, subordinate_id, 0o644));
    assert_eq!(stat("by-root"), (OWNER, OWNER, 0o644));
    assert_eq!(stat("setuid"), (OWNER, OWNER, 0o755));
    assert_eq!(stat("group"), (OWNER, OWNER, 0o2770));
    assert_eq!(stat("setgid/new"), (OWNER, OWNER, 0o2755));

    // The share now belongs to the subordinate ID.
    assert_eq!(host.nova(&run), "saved\nsaved\n");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn maps_users_and_refuses_setuid() {
    let Some(host) = Host::enter(&maps_users_and_refuses_setuid) else { return };
    check_owners_and_modes(&host, 2_100_000_999);
    assert_eq!(host.nova_home().join("images").metadata().unwrap().mode() & 0o777, 0o700);
}

#[test]
#[ignore = "needs root and nova tools"]
fn rootless_maps_users_and_refuses_setuid() {
    let Some(host) = Host::enter(&rootless_maps_users_and_refuses_setuid) else { return };
    check_owners_and_modes(&host.rootless(), 100_998);
}
