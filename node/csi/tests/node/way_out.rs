//! The sockets on which apps call out, as root of the node makes them.

use std::fs::{self, File};

use nova_proto::broker::{Question, Refusal, What};
use nova_proto::ids::PodUid;
use nova_proto::uds::{CALL_SOCKET, SocketFile};
use nova_uds_csi::broker::{Broker, ClientIds};
use nova_uds_csi::carrier::Carrier;

use super::fixture::Node;

#[test]
#[ignore = "root: needs root"]
fn an_app_is_never_called_on_its_way_out_however_full_its_folder_and_whoever_made_it() {
    let node = Node::with_mounts();
    let carrier = Carrier { root: node.path("pods"), size: 1 << 20, inodes: 16 };
    let pod = PodUid::new("pod-a").expect("a uid");
    let folder = carrier.make(&pod, 7).expect("made");
    let broker = || Broker::new(carrier.root.clone(), Vec::new(), ClientIds::DANGEROUS_ROOT);
    let ask = |broker: &Broker, what, file| {
        broker.answer(&Question { what, pod: pod.clone(), file: SocketFile::new(file).expect("a name") })
    };
    let file = |number: usize| folder.join(number.to_string());
    let full = (0..100).find(|number| File::create(file(*number)).is_err()).expect("a limit");
    // With hardly any room left there is no socket, and not one that nobody knows later.
    let first = broker();
    let _accepting = (0..full).find_map(|number| {
        fs::remove_file(file(number)).expect("removed");
        ask(&first, What::Listen, CALL_SOCKET).ok()
    });
    fs::rename(folder.join(CALL_SOCKET), folder.join("app.sock")).expect("moved");
    // The next broker has given it to nobody.
    for broker in [first, broker()] {
        assert_eq!(ask(&broker, What::Dial, "app.sock").err(), Some(Refusal::NotASocket));
    }
}
