//! Which callers a connection to an app serves.

use std::io::{Read, Write};

use nova_testkit::{HTTPS, Node, Tls, Upstream, X, config, dial, read_answer_to, read_request, until};

use super::support::{OPEN, PLAIN, answer, numbered, start};

fn asks(connection: &mut (impl Read + Write), method: &str, target: &str) -> usize {
    write!(connection, "{method} {target} HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").expect("sent");
    connection.flush().expect("sent");
    let answer = read_answer_to(connection, method == "HEAD").expect("an answer");
    answer.header("x-number").and_then(|number| number.parse().ok()).expect("its connection's number")
}

/// Several callers of one address, of whom nothing else is known.
fn each_has_its_own<C: Read + Write>(node: &Node, connect: impl Fn() -> C) {
    let ended = numbered(node);
    let mut callers: Vec<C> = (0..4).map(|_| connect()).collect();
    let mut of_each: Vec<_> = callers.iter_mut().map(|caller| asks(caller, "GET", "/v1/orders/1")).collect();
    for _ in 0..3 {
        for (caller, number) in callers.iter_mut().zip(&of_each) {
            assert_eq!(asks(caller, "GET", "/v1/orders/1"), *number, "its own is used again");
        }
    }
    // Nor does one inherit it.
    drop(callers.remove(0));
    until("it ends with its caller", || ended.lock().expect("no panic").contains(&of_each[0]));
    of_each.push(asks(&mut connect(), "GET", "/v1/orders/1"));
    let mut distinct = of_each.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len(), of_each.len(), "{of_each:?}");
}

#[test]
fn callers_of_one_address_share_no_connection_to_an_app() {
    let node = start();
    each_has_its_own(&node, || dial(&node.ip(99), &format!("{}:{PLAIN}", node.ip(21))).expect("connected"));
    each_has_its_own(&node, || {
        let tcp = dial(&node.ip(99), &format!("{}:{OPEN}", node.ip(21))).expect("connected");
        Tls::over(tcp, config(None), "service-a.t.nova").expect("a handshake")
    });
}

/// After answers without the body that they announced: who asked goes on with the connection, others get another one.
fn stays_with_who_asked<C: Read + Write>(connect: impl Fn() -> C, url: &str) {
    for (method, name) in [("HEAD", "1"), ("HEAD", "chunked"), ("GET", "same"), ("GET", "same/chunked")] {
        let (mut first, mut second) = (connect(), connect());
        let number = asks(&mut first, method, &format!("{url}{name}"));
        let others = asks(&mut second, "GET", &format!("{url}1"));
        assert_ne!(others, number, "{method} {name}");
        assert_eq!(asks(&mut first, "GET", &format!("{url}1")), number, "{method} {name}");
        // Also when it was used for something else since.
        let mut third = connect();
        assert_ne!(asks(&mut third, "GET", &format!("{url}1")), number, "{method} {name}");
    }
}

#[test]
fn after_an_answer_without_its_announced_body_a_connection_stays_with_its_caller() {
    let node = start();
    numbered(&node);
    let x = node.svid("x");
    stays_with_who_asked(|| node.call(Some(&x), HTTPS).expect("connected"), "/v1/orders/");
    let next = std::sync::atomic::AtomicUsize::new(0);
    let _host = Upstream::start(&format!("{}:8080", node.ip(80)), move |mut tcp| {
        let number = next.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        while let Ok(request) = read_request(&mut tcp) {
            let _ = tcp.write_all(answer(&request, number).as_bytes());
        }
    });
    stays_with_who_asked(|| node.proxy(X), "http://plain.test:8080/v1/orders/");
}
