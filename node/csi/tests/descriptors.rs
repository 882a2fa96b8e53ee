//! Descriptors that an app passes. Who reads bytes that come with one has to close it, and that can take as long as the app likes.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};

use nova_proto::broker::{BrokerRequest, BrokerOperation};
use nova_proto::ids::PodUid;
use nova_proto::uds::{EGRESS_SOCKET, SocketFile};
use nova_testkit::unshared;
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::carrier::VolumeProvisioner;
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

/// Sends a byte that a descriptor comes with.
fn pass_descriptor(stream: &UnixStream) -> Result<usize, Errno> {
    let descriptors = [stream.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(stream, &[IoSlice::new(b"x")], &mut control, SendFlags::NOSIGNAL)
}

#[test]
#[ignore = "kernel: needs Linux 6.16"]
fn rejects_descriptor_passing() {
    if !unshared::enter_mountns(&rejects_descriptor_passing) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let provisioner = VolumeProvisioner { root: dir.path().to_owned(), size: 1 << 20, inodes: 64 };
    let pod = PodUid::new("pod-a").expect("a uid");
    let pod_dir = provisioner.provision(&pod, 0).expect("mounted");
    let broker = Broker::new(dir.path().to_owned(), Vec::new(), ClientIds::DANGEROUS_ROOT);
    let open = |operation, file| {
        let file = SocketFile::new(file).expect("a name");
        broker.handle(&BrokerRequest { operation, pod: pod.clone(), file }).expect("opened")
    };
    let app = UnixListener::bind(pod_dir.join("app.sock")).expect("bound");
    let _inbound = open(BrokerOperation::Dial, "app.sock");
    let (accepted, _) = app.accept().expect("accepted");
    assert_eq!(pass_descriptor(&accepted), Err(Errno::PERM), "SO_PASSRIGHTS needs Linux 6.16");
    let _egress = open(BrokerOperation::Listen, EGRESS_SOCKET);
    let outbound = UnixStream::connect(pod_dir.join(EGRESS_SOCKET)).expect("connected");
    assert_eq!(pass_descriptor(&outbound), Err(Errno::PERM));
    provisioner.remove(&pod).expect("unmounted");
}
