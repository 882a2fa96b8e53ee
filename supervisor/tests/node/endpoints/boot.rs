//! Endpoints whose guest VM is still booting.

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use nova_identity::DevCa;
use nova_testkit::{
    Node, NodeOptions, POD_A, POD_X, RAW_PORT, TIMEOUT, dial, read_until, wait_until, wait_until_within,
};

/// Long enough for the supervisor to probe twice.
const REFUSE_DURATION: Duration = Duration::from_secs(1);

/// Replaces guest A with a slow boot. Its socket first refuses connections, then accepts and drops them, and finally
/// acts as a vsock muxer that splits its reply in two, in front of a server-first app.
fn boot_slowly(dir: &Path, _: &DevCa) {
    let socket = dir.join("guests").join(POD_A).join("v.sock");
    std::fs::remove_file(&socket).unwrap();
    drop(UnixListener::bind(&socket).unwrap());

    std::thread::spawn(move || {
        std::thread::sleep(REFUSE_DURATION);
        std::fs::remove_file(&socket).unwrap();

        let listener = UnixListener::bind(&socket).unwrap();
        for stream in listener.incoming().take(2).flatten() {
            drop(stream);
        }

        for stream in listener.incoming().flatten() {
            // An error only ends this connection.
            std::thread::spawn(move || greet(stream));
        }
    });
}

fn greet(mut stream: UnixStream) -> io::Result<()> {
    assert_eq!(read_until(&mut stream, "\n")?, "CONNECT 15080\n");
    stream.write_all(b"OK 10")?;
    std::thread::sleep(Duration::from_millis(200));
    stream.write_all(b"24\n")?;
    let mut head = [0; 24];
    stream.read_exact(&mut head)?;
    stream.read_exact(&mut vec![0; usize::from(head[7])])?;

    // Send the relay status byte and the app's greeting in one write.
    stream.write_all(b"\x00220 hi\r\n")?;
    stream.read_exact(&mut [0])
}

#[test]
fn waits_for_boot_and_preserves_greeting() {
    // Blocks until service-a is serving.
    let node = Node::start_with(NodeOptions { prepare: boot_slowly, ..NodeOptions::default() });
    let mut client = dial(&node.ip(97), &node.addr(21, RAW_PORT)).unwrap();
    let mut greeting = [0; 8];
    client.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"220 hi\r\n");

    drop(client);
    node.expect_record(&[("kind", "close"), ("workload", "service-a")]);
    node.wait_idle(&["service-a"]);
}

#[test]
fn warns_until_guest_first_connects() {
    let node = Node::start();
    let has_warning =
        || node.warnings().contains(&format!("({POD_X}): the guest has never connected to this instance"));

    // The warning appears after a 30 s grace period.
    wait_until_within(TIMEOUT + Duration::from_secs(60), "the warning appears", has_warning);
    let missing = || node.endpoint("x").unwrap()["lacks"].to_string();
    assert_eq!(missing(), r#"["guest"]"#);

    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://nowhere.test/ HTTP/1.1\r\nHost: a\r\n\r\n");
    wait_until("the warning clears", || !has_warning());
    assert_eq!(missing(), "[]");
}
