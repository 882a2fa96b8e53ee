//! A guest with the real `nova-relay`, behind an emulated muxer on the socket that the supervisor dials.
//!
//! ```text
//! supervisor --CONNECT 15080--> v.sock --muxer--> relay/guest_15080 --nova-relay--> 127.0.0.1:<target port>
//! nova-relay -- presence ------> relay/host_15001 = v.sock_15001
//! ```

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use serde_json::{Value, json};

use super::relay::TestRelay;
use crate::{POD_A, read_until, yaml_patch};

/// Replaces the fake guest of pod A in the node's directory.
pub fn replace_guest(dir: &Path) {
    let relay = TestRelay::start(dir, POD_A, &json!({"ingress": target_ports(dir)}));
    let socket = dir.join("guests").join(POD_A).join("v.sock");
    std::fs::remove_file(&socket).unwrap();

    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || {
        for outer in listener.incoming().flatten() {
            let inner = relay.inner_socket();
            // As with a real muxer, an error only ends that connection.
            std::thread::spawn(move || forward(outer, &inner));
        }
    });
}

/// Returns the relay's ingress targets, derived from `endpoints.yaml` as the node agent would.
pub fn target_ports(dir: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(dir.join("endpoints.yaml")).unwrap();
    let endpoints = yaml_patch::endpoints(&text);
    let ports = endpoints.iter().filter_map(|endpoint| endpoint["ports"].as_array()).flatten();
    let targets: BTreeSet<_> = ports.filter_map(|port| port["target_port"].as_u64()).collect();
    targets.into_iter().map(|port| json!({"tcp": port})).collect()
}

fn forward(mut outer: UnixStream, inner: &Path) -> io::Result<()> {
    assert_eq!(read_until(&mut outer, "\n")?, "CONNECT 15080\n");
    let mut inner = UnixStream::connect(inner)?;
    outer.write_all(b"OK 15080\n")?;
    let mut from = outer.try_clone()?;
    let mut to = inner.try_clone()?;
    let upload = std::thread::spawn(move || copy_and_shutdown(&mut from, &mut to));
    copy_and_shutdown(&mut inner, &mut outer);
    upload.join().map_err(|_| io::Error::other("copy thread panicked"))
}

/// Copies until end of stream, then shuts down `to`.
fn copy_and_shutdown(from: &mut UnixStream, to: &mut UnixStream) {
    // Errors and end of stream both close the connection.
    let _ = io::copy(from, to);
    let _ = to.shutdown(std::net::Shutdown::Both);
}
