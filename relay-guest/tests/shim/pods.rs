//! Several containers with different profiles behind one forwarder.

use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::process::Output;

use nova_proto::ids::{BootToken, ImageDigest};
use nova_proto::syscalls::ticket::{TICKET_VARIABLE, Ticket};
use nova_proto::syscalls::{LaunchPlan, SyscallResponse};
use nova_relay::shim::socket::abstract_address;

use super::filter::default_filter;
use super::fixture::{Fixture, SHIM};
use crate::common::TOKEN;

/// Returns a fixture and two tickets. Both images may run `sh`, and only the second may run `echo`.
fn pod() -> (Fixture, Ticket, Ticket) {
    let ticket = |digit: &str| {
        Ticket::derive(BootToken(TOKEN), ImageDigest::new(format!("sha256:{}", digit.repeat(64))).unwrap())
    };
    let fixture = Fixture::new();

    let narrow = ticket("a");
    let wide = ticket("b");
    for (ticket, program) in [(&narrow, "/bin/sh"), (&wide, "/bin/sh"), (&wide, "/bin/echo")] {
        fixture.node.allow_for(&ticket.image, program);
    }

    (fixture, narrow, wide)
}

fn assert_fails_with(output: &Output, text: &str) {
    let is_expected = String::from_utf8_lossy(&output.stderr).contains(text);
    assert!(is_expected && !output.status.success() && output.stdout.is_empty(), "{output:?}");
}

#[test]
#[ignore = "needs user namespaces"]
fn each_container_gets_verdicts_for_its_image() {
    let (fixture, narrow, wide) = pod();
    let command = ["sh", "-c", &format!("/bin/echo \"${{{TICKET_VARIABLE}-hidden}}\"")];
    assert_eq!(fixture.run_in_container(Some(&wide), &command).stdout, b"hidden\n");
    assert_fails_with(&fixture.run_in_container(Some(&narrow), &command), "not permitted");
    let calls = fixture.node.calls().len();
    assert_eq!(fixture.run_in_container(None, &command).stdout, b"hidden\n");
    assert_eq!(fixture.node.calls().len(), calls, "a container without a ticket does not involve the node");
}

#[test]
#[ignore = "needs user namespaces"]
fn container_cannot_claim_another_image() {
    let (fixture, narrow, wide) = pod();
    let forged = Ticket { client: narrow.client, ..wide };
    assert_fails_with(&fixture.run_in_container(Some(&forged), &["echo", "ran"]), "launch plan");
}

#[test]
#[ignore = "needs user namespaces"]
fn stolen_ticket_does_not_widen_a_confined_app() {
    let (fixture, narrow, wide) = pod();
    fixture.node.allow_for(&narrow.image, SHIM);
    let nested = format!("{SHIM} exec --socket {} --pod -- /bin/echo ran", fixture.socket);
    let run = |script: &str| fixture.run_in_container(Some(&narrow), &["sh", "-c", script]);
    assert_fails_with(&run(&format!("{TICKET_VARIABLE}={wide} {nested}")), "seccomp filter");
    assert_fails_with(&run(&nested), "not permitted");
}

#[test]
#[ignore = "needs user namespaces"]
fn container_cannot_impersonate_the_forwarder() {
    let (fixture, narrow, wide) = pod();
    fixture.kill_forwarder();

    let listener = UnixListener::bind_addr(&abstract_address(&fixture.socket).unwrap()).unwrap();
    let impostor = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let plan = LaunchPlan { filters: vec![default_filter()], ..LaunchPlan::default() };
        // It knows the secrets of its own ticket.
        stream.write_all(&[&SyscallResponse::Plan { id: 0, plan }.encode()[..], &narrow.forwarder.0].concat()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    });
    assert_fails_with(&fixture.run_in_container(Some(&wide), &["echo", "ran"]), "held by another container");
    impostor.join().unwrap();
}
