//! Those who come in numbers to be in the way. Nobody else notices.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use nova_testkit::{self, A, HTTPS, Node, Plan, Tls, is, read_head, read_request, until};
use serde_json::json;

use super::stage::{PLAIN, Stage};

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

fn connect(node: &Node, from: u8, port: u16) -> Option<TcpStream> {
    nova_testkit::dial(&node.ip(from), &format!("{}:{port}", node.ip(21))).ok()
}

/// Asserts that a request from the address `from` succeeds.
fn is_served(node: &Node, from: u8) {
    let began = Instant::now();
    let x = node.svid("x");
    let mut tls = loop {
        match Tls::connect(&node.ip(from), &format!("{}:{HTTPS}", node.ip(21)), Some(&x)) {
            Ok(tls) => break tls,
            // Behind the address of the silent ones it may be taken for one of them until it has said a word.
            Err(_) if from == 99 && began.elapsed() < nova_testkit::PATIENCE => {}
            Err(error) => panic!("{from}: {error:?}"),
        }
    };
    assert_eq!(tls.ask(GET).status, 200);
    // Silent connections time out after ten seconds.
    nova_testkit::latency::report("request beside hostile clients", began.elapsed(), Duration::from_secs(8));
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn ten_thousand_connections_that_say_nothing_keep_nobody_out_not_even_behind_the_same_address() {
    let stage = Stage::start();
    let node = &stage.node;
    let before = node.descriptors();
    let mut held = Vec::new();
    for batch in 0..10 {
        // Before TLS, and where there is none.
        let port = if batch % 2 == 0 { HTTPS } else { PLAIN };
        for number in 0..1000 {
            let mut silent = connect(node, 99, port);
            if let Some(tcp) = silent.as_mut().filter(|_| port == HTTPS && number % 2 == 0) {
                // Who was asked to go knows by then, or not yet.
                let _ = tcp.write_all(&[0x16, 3, 1]);
            }
            held.push(silent);
        }
        for from in [98, 99] {
            is_served(node, from);
        }
        let open = node.open("service-a");
        assert!(open <= 4096, "batch {batch}: {open} connections");
    }
    drop(held);
    // Presence and trust of its guest.
    until("nothing else is left open", || node.open("service-a") <= 2);
    until("descriptors come back", || node.descriptors() <= before + 16);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_source_that_only_connects_and_closes_holds_up_nobody() {
    let node = Node::start();
    for _ in 0..5 {
        (0..1000).for_each(|_| drop(connect(&node, 99, HTTPS)));
        for from in [98, 99] {
            is_served(&node, from);
        }
    }
    until("nothing is left open", || node.open("service-a") == 0);
}

/// A node on which service-a may have eight connections.
fn small() -> Node {
    Node::with(Plan::default().edit_endpoint("service-a", json!({"limits": {"max_connections": 8}})))
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_silent_caller_gives_its_place_to_one_who_has_something_to_say() {
    let node = small();
    let _held: Vec<_> = [99, 99, 99, 99, 99, 99, 97, 96].map(|from| connect(&node, from, HTTPS)).into();
    until("all places are taken", || node.open("service-a") == 8);
    is_served(&node, 98);
    let mut line = None;
    until("who made room is told", || {
        let is_silent = |line: &serde_json::Value| is(line, &[("reason", "limit_connections"), ("detail", "silent")]);
        line = node.audit().into_iter().find(is_silent);
        line.is_some()
    });
    let source = line.and_then(|line| line["src"].as_str().map(str::to_owned)).expect("an address");
    assert!(source.starts_with(&node.ip(99)), "of whoever holds most: {source}");
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_caller_without_a_request_gives_its_place_to_one_who_has_one() {
    let node = small();
    let x = node.svid("x");
    let _held: Vec<_> = (0..8).map(|_| node.call(Some(&x), HTTPS).expect("connected")).collect();
    for from in [98, 99] {
        is_served(&node, from);
    }
    let made_room = |line: &serde_json::Value| is(line, &[("kind", "connection"), ("close", "limit_connections")]);
    until("who made room is told", || node.audit().iter().any(made_room));
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn callers_of_http2_who_ask_for_nothing_and_answer_no_ping_give_their_places_to_one_who_asks() {
    let node = small();
    let x = node.svid("x");
    let _held: Vec<_> = (0..8).map(|_| node.call_h2(&x, HTTPS)).collect();
    until("all places are taken", || node.open("service-a") == 8);
    // They may take some seconds to go, and nobody waits for longer than ten: who does not get a place by then tries again.
    let mut waiting = None;
    until("they make room", || {
        waiting = Tls::connect(&node.ip(98), &format!("{}:{HTTPS}", node.ip(21)), Some(&x)).ok();
        waiting.is_some()
    });
    assert_eq!(waiting.expect("connected").ask(GET).status, 200);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_caller_whose_answer_is_on_its_way_keeps_its_place_while_others_ask_for_nothing() {
    let node = small();
    let (go, wait) = mpsc::channel::<()>();
    let wait = Mutex::new(wait);
    node.guest(A).serve(move |mut link, _| {
        while let Ok(request) = read_request(&mut link) {
            let _ = link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf");
            if request.contains("/slow") {
                // Until nobody is left who could say so.
                let _ = wait.lock().expect("no panic").recv();
            }
            let _ = link.write_all(b"half");
        }
    });
    let x = node.svid("x");
    let call = |from| Tls::connect(&node.ip(from), &format!("{}:{HTTPS}", node.ip(21)), Some(&x)).expect("connected");
    // They come first, and their source holds most.
    let mut busy = [99; 4].map(call);
    for tls in &mut busy {
        tls.send(GET.replace("orders/1", "orders/slow"));
        assert!(read_head(tls).expect("a head").starts_with("HTTP/1.1 200"));
    }
    let _idle = [97, 96, 95, 94].map(call);
    until("all places are taken", || node.open("service-a") == 8);
    is_served(&node, 98);
    drop(go);
    for tls in &mut busy {
        let mut body = [0; 8];
        tls.read_exact(&mut body).expect("all of it");
        assert_eq!(tls.ask(GET).status, 200, "the connection goes on");
    }
}
