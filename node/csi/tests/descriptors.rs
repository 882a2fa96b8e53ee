//! Descriptors that an app passes. Who reads bytes that come with one has to close it, and that can take as long as the app likes.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};

use nova_proto::broker::{Question, What};
use nova_proto::ids::PodUid;
use nova_proto::uds::{CALL_SOCKET, SocketFile};
use nova_testkit::unshared;
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::carrier::Carrier;
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

/// Sends a byte that a descriptor comes with.
fn pass_descriptor(over: &UnixStream) -> Result<usize, Errno> {
    let descriptors = [over.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(over, &[IoSlice::new(b"x")], &mut control, SendFlags::NOSIGNAL)
}

#[test]
#[ignore = "kernel: needs Linux 6.16"]
fn an_app_passes_no_descriptor_to_the_supervisor_which_would_have_to_close_it() {
    if !unshared::inside_with_mounts(&an_app_passes_no_descriptor_to_the_supervisor_which_would_have_to_close_it) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let carrier = Carrier { root: dir.path().to_owned(), size: 1 << 20, inodes: 64 };
    let pod = PodUid::new("pod-a").expect("a uid");
    let folder = carrier.make(&pod, 0).expect("mounted");
    let broker = Broker::new(dir.path().to_owned(), Vec::new(), ClientIds::DANGEROUS_ROOT);
    let open = |what, file| {
        let file = SocketFile::new(file).expect("a name");
        broker.answer(&Question { what, pod: pod.clone(), file }).expect("opened")
    };
    let app = UnixListener::bind(folder.join("app.sock")).expect("bound");
    let _call = open(What::Dial, "app.sock");
    let (called, _) = app.accept().expect("accepted");
    assert_eq!(pass_descriptor(&called), Err(Errno::PERM), "SO_PASSRIGHTS needs Linux 6.16");
    let _way_out = open(What::Listen, CALL_SOCKET);
    let calling = UnixStream::connect(folder.join(CALL_SOCKET)).expect("connected");
    assert_eq!(pass_descriptor(&calling), Err(Errno::PERM));
    carrier.remove(&pod).expect("unmounted");
}
