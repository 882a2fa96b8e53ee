//! Tests that an app cannot pass file descriptors with `SCM_RIGHTS`. The receiver would have to close them, and the app
//! can make that block indefinitely.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};

use nova_proto::broker::BrokerOperation;
use nova_proto::ids::PodUid;
use nova_proto::uds::EGRESS_SOCKET;
use nova_testkit::namespaces;
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::provisioner::VolumeProvisioner;
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::broker::broker_request;

/// Sends one byte with an attached descriptor.
fn pass_descriptor(stream: &UnixStream) -> Result<usize, Errno> {
    let descriptors = [stream.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(stream, &[IoSlice::new(b"x")], &mut control, SendFlags::NOSIGNAL)
}

#[test]
#[ignore = "needs user namespaces and Linux 6.16"]
fn rejects_descriptor_passing() {
    if !namespaces::enter_mountns(&rejects_descriptor_passing) {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let provisioner = VolumeProvisioner { root: dir.path().to_owned(), size: 1 << 20, inodes: 64 };
    let pod = PodUid::new("pod-a").unwrap();
    let pod_dir = provisioner.provision(&pod, 0).unwrap();
    let broker = Broker::new(dir.path().to_owned(), Vec::new(), ClientIds::DANGEROUS_ROOT);
    let open = |operation, file| broker.handle(&broker_request(operation, "pod-a", file)).unwrap();
    let app = UnixListener::bind(pod_dir.join("app.sock")).unwrap();
    let _inbound = open(BrokerOperation::Dial, "app.sock");
    let (accepted, _) = app.accept().unwrap();
    assert_eq!(pass_descriptor(&accepted), Err(Errno::PERM), "SO_PASSRIGHTS requires Linux 6.16");

    let _egress = open(BrokerOperation::Listen, EGRESS_SOCKET);
    let outbound = UnixStream::connect(pod_dir.join(EGRESS_SOCKET)).unwrap();
    assert_eq!(pass_descriptor(&outbound), Err(Errno::PERM));
    provisioner.remove(&pod).unwrap();
}
