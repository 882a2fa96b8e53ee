//! The relay's DNS server.

use std::net::UdpSocket;
use std::os::unix::net::UnixListener;

use hickory_proto::op::Message;
use hickory_proto::rr::rdata::{SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use nova_testkit::{Node, NodeOptions, free_port};

use super::{CaptureGuest, options};

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, dig, BusyBox, Node.js)"]
fn resolves_addresses_without_supervisor() {
    let node = Node::start_with(options());
    let script = r#"
dig +short Db
dig +short +tcp api.test
dig +short @8.8.8.8 API.test
dig +short +tcp @8.8.8.8 db
dig +short -x 198.18.0.2
dig +short api.test AAAA api.test HTTPS
dig -x 192.0.0.8 | grep -o NXDOMAIN
getent ahosts db | awk 'NR == 1 { print $1 }'
busybox nslookup db | awk '/^Address: / { print $2 }'
node -e 'require("dns").resolve4("db", (error, addresses) => console.log(addresses[0]))'
"#;

    let mut guest = CaptureGuest::shell(&node, script);
    guest.0.config["host_ports"] = serde_json::json!([15002]);
    let db = "198.18.0.1";
    let api = "198.18.0.2";
    assert_eq!(guest.run().lines().collect::<Vec<_>>(), [db, api, api, db, "api.test.", "NXDOMAIN", db, db, db]);
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, dig)"]
fn forwards_srv_and_txt_for_granted_names() {
    let server = UdpSocket::bind(("127.0.0.1", free_port())).unwrap();
    let resolver = format!("servers = [\"{}\"]", server.local_addr().unwrap()).leak();
    let node = Node::start_with(NodeOptions { resolver, ..options() });

    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, peer)) = server.recv_from(&mut buffer) {
            let mut response = Message::from_vec(&buffer[..length]).unwrap().into_response();
            let data = match response.queries[0].query_type {
                RecordType::SRV => RData::SRV(SRV::new(0, 5, 5432, Name::from_ascii("tcp.test.").unwrap())),
                _ => RData::TXT(TXT::try_new([[b'x'; 250]; 3].into_iter()).unwrap()),
            };
            response.add_answer(Record::from_rdata(response.queries[0].name.clone(), 30, data));
            server.send_to(&response.to_vec().unwrap(), peer).unwrap();
        }
    });

    let script = "
dig +short _db._tcp.gone.test SRV
dig +short denied.test TXT
dig +noedns +ignore gone.test TXT | grep -o 'flags: qr tc'
dig +noedns +short gone.test TXT | tr -cd x | wc -c
";
    assert_eq!(CaptureGuest::shell(&node, script).run(), "0 5 5432 tcp.test.\nflags: qr tc\n750\n");
    node.expect_record(&[("reason", "no_grant"), ("dest_host", "denied.test")]);
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, dig)"]
fn silent_supervisor_yields_synthetic_address() {
    let node = Node::start_with(options());
    let script =
        "for mode in +notcp +tcp; do dig +noall +answer +tries=1 +time=10 $mode db | awk '{ print $2, $5 }'; done";

    let mut guest = CaptureGuest::shell(&node, script);
    guest.0.config["real_addresses"] = serde_json::json!(true);
    guest.0.config["host_ports"] = serde_json::json!([15002]);
    let _silent = UnixListener::bind(guest.0.path("host_15002")).unwrap();

    assert_eq!(guest.run(), "5 198.18.0.1\n".repeat(2));
}
