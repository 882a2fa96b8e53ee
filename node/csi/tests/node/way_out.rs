//! The sockets on which apps call out, as root of the node makes them.

use std::fs::{self, File};

use nova_proto::broker::{BrokerRequest, BrokerError, BrokerOperation};
use nova_proto::ids::PodUid;
use nova_proto::uds::{EGRESS_SOCKET, SocketFile};
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::carrier::VolumeProvisioner;

use super::fixture::TestNode;

#[test]
#[ignore = "root: needs root"]
fn never_dials_egress_socket_in_full_dir() {
    let node = TestNode::with_mounts();
    let provisioner = VolumeProvisioner { root: node.path("pods"), size: 1 << 20, inodes: 16 };
    let pod = PodUid::new("pod-a").expect("a uid");
    let dir = provisioner.provision(&pod, 7).expect("made");
    let broker = || Broker::new(provisioner.root.clone(), Vec::new(), ClientIds::DANGEROUS_ROOT);
    let request = |broker: &Broker, operation, file| {
        broker.handle(&BrokerRequest { operation, pod: pod.clone(), file: SocketFile::new(file).expect("a name") })
    };
    let file = |number: usize| dir.join(number.to_string());
    let full = (0..100).find(|number| File::create(file(*number)).is_err()).expect("a limit");
    // With hardly any room left there is no socket, and not one that nobody knows later.
    let first = broker();
    let _listener = (0..full).find_map(|number| {
        fs::remove_file(file(number)).expect("removed");
        request(&first, BrokerOperation::Listen, EGRESS_SOCKET).ok()
    });
    fs::rename(dir.join(EGRESS_SOCKET), dir.join("app.sock")).expect("moved");
    // The next broker has given it to nobody.
    for broker in [first, broker()] {
        assert_eq!(request(&broker, BrokerOperation::Dial, "app.sock").err(), Some(BrokerError::NotASocket));
    }
}
