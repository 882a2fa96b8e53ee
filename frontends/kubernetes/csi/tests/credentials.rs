//! The credentials that an app sees on connections from the broker.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixListener;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nova_proto::broker::BrokerOperation;
use nova_proto::ids::PodUid;
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::provisioner::VolumeProvisioner;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Gid, getegid, geteuid, getgroups};
use rustix::thread::{capabilities, set_thread_groups};

use crate::broker::broker_request;

#[test]
#[ignore = "needs root"]
fn app_sees_an_unprivileged_peer() {
    // Mount namespace and credentials belong to this thread alone.
    let test = || {
        unshare(CloneFlags::CLONE_NEWNS).expect("root");
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        set_thread_groups(&[Gid::ROOT]).expect("root");
        let dir = tempfile::tempdir().unwrap();
        let provisioner = VolumeProvisioner { root: dir.path().to_owned(), size: 1 << 20, inodes: 64 };
        let pod = PodUid::new("pod-a").unwrap();
        let path = provisioner.provision(&pod, 2000).unwrap().join("app.sock");
        let app = UnixListener::bind(&path).unwrap();
        chown(&path, Some(2000), Some(2000)).expect("root");
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();

        let credentials = || (geteuid(), getegid(), capabilities(None).unwrap());
        let before = credentials();
        let broker = Broker::new(dir.path().to_owned(), Vec::new(), ClientIds::default());
        let client = broker.handle(&broker_request(BrokerOperation::Dial, "pod-a", "app.sock")).unwrap();
        let peer = socket_peercred(app.accept().unwrap().0).unwrap();
        assert_eq!((peer.uid.as_raw(), peer.gid.as_raw()), (64001, 64001));
        assert_eq!(getgroups(), Ok(Vec::new()), "SO_PEERGROUPS would report them");
        assert_eq!(credentials(), before);
        drop((client, app));
        provisioner.remove(&pod).unwrap();
    };
    std::thread::spawn(test).join().unwrap();
}
