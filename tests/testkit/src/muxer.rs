//! A guest whose relay is the real one: a muxer on the socket that the supervisor dials, and nova-relay behind it.
//!
//! ```text
//! supervisor --CONNECT 15080--> v.sock --muxer--> relay/guest_15080 --nova-relay--> 127.0.0.1:<target port>
//! nova-relay -- presence ------> relay/host_15001 = v.sock_15001
//! ```

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use serde_json::{Value, json};

use crate::relay::TestRelay;
use crate::{POD_A, rows};

/// Takes the place of the guest of pod A in the node's folder.
pub fn replace_guest(dir: &Path) {
    let relay = TestRelay::start(dir, POD_A, &json!({"ingress": target_ports(dir)}));
    let socket = dir.join("guests").join(POD_A).join("v.sock");
    std::fs::remove_file(&socket).expect("the emulated guest's");
    let listener = UnixListener::bind(socket).expect("bound");
    std::thread::spawn(move || {
        for outer in listener.incoming().flatten() {
            let inner = relay.inner_socket();
            // An error is the end of that connection, as with any muxer.
            std::thread::spawn(move || forward(outer, &inner));
        }
    });
}

/// What endpoints.yaml says is what the node's agent tells the relay.
pub fn target_ports(dir: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(dir.join("endpoints.yaml")).expect("written");
    let endpoints = rows::endpoints(&text);
    let ports = endpoints.iter().filter_map(|endpoint| endpoint["ports"].as_array()).flatten();
    let targets: BTreeSet<_> = ports.filter_map(|port| port["target_port"].as_u64()).collect();
    targets.into_iter().map(|port| json!({"tcp": port})).collect()
}

fn forward(mut outer: UnixStream, inner: &Path) -> io::Result<()> {
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        let mut byte = [0];
        outer.read_exact(&mut byte)?;
        line.push(byte[0]);
    }
    assert_eq!(line, b"CONNECT 15080\n");
    let mut inner = UnixStream::connect(inner)?;
    outer.write_all(b"OK 15080\n")?;
    let (mut from, mut to) = (outer.try_clone()?, inner.try_clone()?);
    let upload = std::thread::spawn(move || copy_and_shutdown(&mut from, &mut to));
    copy_and_shutdown(&mut inner, &mut outer);
    upload.join().map_err(|_| io::Error::other("the other way panicked"))
}

/// Copies to the end, which it passes on.
fn copy_and_shutdown(from: &mut UnixStream, to: &mut UnixStream) {
    // Whatever ends it ends the connection.
    let _ = io::copy(from, to);
    let _ = to.shutdown(std::net::Shutdown::Both);
}
