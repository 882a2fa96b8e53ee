//! Tests for egress sockets created by a broker that runs as root.

use std::fs::{self, File};

use nova_proto::broker::{BrokerError, BrokerOperation};
use nova_proto::ids::PodUid;
use nova_proto::uds::EGRESS_SOCKET;
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::provisioner::VolumeProvisioner;

use super::fixture::TestNode;
use crate::broker::broker_request;

#[test]
#[ignore = "needs root"]
fn never_dials_egress_socket_in_full_dir() {
    let node = TestNode::with_mounts();
    let provisioner = VolumeProvisioner { root: node.path("pods"), size: 1 << 20, inodes: 16 };
    let pod = PodUid::new("pod-a").unwrap();
    let dir = provisioner.provision(&pod, 7).unwrap();
    let broker = || Broker::new(provisioner.root.clone(), Vec::new(), ClientIds::DANGEROUS_ROOT);
    let request = |broker: &Broker, operation, file| broker.handle(&broker_request(operation, "pod-a", file));
    let file = |number: usize| dir.join(number.to_string());
    let full = (0..100).find(|number| File::create(file(*number)).is_err()).unwrap();

    // With too few free inodes, the broker must fail rather than create a socket that it cannot recognize later.
    let first = broker();
    let _listener = (0..full).find_map(|number| {
        fs::remove_file(file(number)).unwrap();
        request(&first, BrokerOperation::Listen, EGRESS_SOCKET).ok()
    });

    fs::rename(dir.join(EGRESS_SOCKET), dir.join("app.sock")).unwrap();

    // A new broker, which has never handed out this socket, must reject it too.
    for broker in [first, broker()] {
        assert_eq!(request(&broker, BrokerOperation::Dial, "app.sock").err(), Some(BrokerError::NotASocket));
    }
}
