//! Host normalization: policy, audit log, DNS query and dial all use one canonical form, and ambiguous hosts get a 400.

use nova_testkit::{Node, POD_X, has_fields};

use super::support::{
    assert_accepted, connect, connect_as, get, options, read_status, resolve_all, socks_connect, start_dns,
    start_with_dns,
};

/// Asserts that each name is rejected over CONNECT, HTTP and SOCKS5 without a DNS query.
fn assert_malformed(names: &[&str]) {
    let node = Node::start_with(options());
    let dns = start_dns(&node, |query| query.addresses(60, &["127.0.0.1"]));

    for name in names {
        assert_eq!(connect(&node, &format!("{name}:8080")), 400, "CONNECT {name:?}");
        assert_eq!(get(&node, &format!("http://{name}:8080/")).status, 400, "GET {name:?}");
        assert_ne!(socks_connect(&node, name.as_bytes(), 8080), Some(0), "SOCKS {name:?}");
    }

    assert_eq!(dns.names(), [""; 0]);
    assert!(!node.audit_records().iter().any(|record| record["verdict"] == "allow" && record["kind"] == "request"));
}

/// Asserts that each name is denied with a 403 and without a DNS query.
fn assert_denied(names: &[&str]) {
    let node = Node::start_with(options());
    let dns = start_dns(&node, |query| query.addresses(60, &["127.0.0.1"]));
    for name in names {
        assert_eq!(connect(&node, &format!("{name}:8080")), 403, "CONNECT {name:?}");
        assert_eq!(get(&node, &format!("http://{name}:8080/")).status, 403, "GET {name:?}");
    }
    assert_eq!(dns.names(), [""; 0]);
}

/// Asserts that each name normalizes to `canonical` over CONNECT and SOCKS5, with a single DNS query.
fn assert_normalizes_to(canonical: &str, names: &[&str]) {
    let (node, dns, upstream) = start_with_dns(options(), resolve_all);
    for name in names {
        assert_eq!(connect(&node, &format!("{name}:8080")), 200, "CONNECT {name:?}");
        assert_eq!(socks_connect(&node, name.as_bytes(), 8080), Some(0), "SOCKS {name:?}");
    }

    assert_eq!(dns.names(), [format!("{canonical}.")]);
    node.expect_records(2 * names.len(), &[("kind", "open"), ("dest_host", canonical)]);
    assert_accepted(&upstream, 2 * names.len());
}

#[test]
fn strips_single_trailing_dot() {
    assert_normalizes_to("a.dns.test", &["a.dns.test", "a.dns.test."]);
    assert_malformed(&["a.dns.test..", "."]);
}

#[test]
fn ignores_letter_case() {
    assert_normalizes_to("a.dns.test", &["A.DNS.TEST", "a.Dns.tesT."]);
}

#[test]
fn rejects_bracketed_names() {
    assert_malformed(&["[a.dns.test]", "[127.0.0.1]", "[]", "[a.dns.test", "a.dns.test]"]);
}

#[test]
fn parses_ipv6_literals_without_zone() {
    assert_denied(&[
        "[::1]",
        "[0:0:0:0:0:0:0:1]",
        "[::ffff:169.254.169.254]",
        "[::ffff:a9fe:a9fe]",
        "[64:ff9b::a9fe:a9fe]",
    ]);
    assert_malformed(&["[fe80::1%25eth0]", "[fe80::1%eth0]", "[::1", "::1", "[:::1]"]);

    let node = Node::start_with(options());
    // IP literals in the SOCKS5 domain name field.
    for address in ["2a00:1450:4007:816::200e", "127.0.0.1", "::1"] {
        assert_eq!(socks_connect(&node, address.as_bytes(), 443), Some(2), "{address}");
    }

    node.expect_records(3, &[("detail", "ip_target_no_cidr_rule")]);
    assert_eq!(connect(&node, "[::ffff:127.0.0.1]:80"), 403);
    node.wait_for_record(|record| {
        has_fields(record, &[("dest_host", "127.0.0.1"), ("reason", "no_grant")]) && record["dest_port"] == 80
    });
}

#[test]
fn rejects_inet_aton_forms() {
    assert_malformed(&[
        "2130706433",
        "017700000001",
        "0x7f.1",
        "0x7f000001",
        "0251.254.169.254",
        "127.1",
        "127.0.0.01",
        "1.2.3",
    ]);
}

#[test]
fn rejects_userinfo_without_logging_it() {
    assert_malformed(&["a@a.dns.test", "user:secret@a.dns.test", "a.dns.test@evil.test"]);
    let node = Node::start_with(options());
    assert_eq!(get(&node, "http://user:secret@a.dns.test:8080/").status, 400);
    assert!(!node.audit_records().iter().any(|record| record.to_string().contains("secret")));
}

#[test]
fn accepts_punycode_but_not_unicode() {
    assert_normalizes_to("xn--bcher-kva.dns.test", &["xn--bcher-kva.dns.test", "XN--Bcher-KVA.dns.test"]);
    assert_normalizes_to("_srv.dns.test", &["_srv.dns.test"]);
    assert_malformed(&["b\u{fc}cher.dns.test", "\u{430}.dns.test"]);
}

#[test]
fn rejects_invalid_labels_and_lengths() {
    let label = format!("{}.dns.test", "x".repeat(64));
    let name = format!("{}abcdef.dns.test", "abcdefg.".repeat(30));
    assert!(name.len() > 253);
    assert_malformed(&["a..dns.test", ".dns.test", "-a.dns.test", "a-.dns.test", &label, &name]);
    let node = Node::start_with(options());
    assert_eq!(socks_connect(&node, b"", 8080), Some(1));
    assert_eq!(socks_connect(&node, "x".repeat(255).as_bytes(), 8080), Some(1));
}

#[test]
fn rejects_delimiters_in_host() {
    let node = Node::start_with(options());
    let dns = start_dns(&node, |query| query.addresses(60, &["127.0.0.1"]));

    for delimiter in ["\0", " ", "\t", "\\", "#", "?", "/", "%2e", "%00", "\r", "\n", "\r\n", ","] {
        for name in [
            format!("a{delimiter}.dns.test"),
            format!("a.dns.test{delimiter}"),
            format!("evil.test{delimiter}.dns.test"),
        ] {
            assert_eq!(socks_connect(&node, name.as_bytes(), 8080), Some(1), "SOCKS {name:?}");
            let (status, _) = connect_as(&node, POD_X, &format!("{name}:8080"));
            assert_eq!(status, 400, "CONNECT {name:?}");

            // In a URL, some of these end the authority. The remaining host is either malformed or matches no rule.
            let mut link = node.connect_proxy(POD_X);
            link.send(format!("GET http://{name}:8080/ HTTP/1.1\r\nHost: x\r\n\r\n"));
            let get_status = read_status(&mut link);
            assert!([400, 403].contains(&get_status), "GET {name:?}: {get_status}");
        }
    }

    assert_eq!(dns.names(), [""; 0]);
}

#[test]
fn never_resolves_metadata_hosts() {
    assert_denied(&[
        "metadata.google.internal",
        "METADATA.google.internal.",
        "metadata",
        "instance-data",
        "metadata.goog",
    ]);
}

#[test]
fn never_resolves_local_or_bare_names() {
    assert_denied(&["localhost", "LOCALHOST.", "a.localhost", "ip6-localhost", "x", "service-a", "v.sock"]);
}

#[test]
fn rejects_fullwidth_characters() {
    assert_malformed(&[
        "\u{ff11}\u{ff12}\u{ff17}.0.0.1",
        "a\u{3002}dns.test",
        "a\u{ff0e}dns.test",
        "\u{ff41}.dns.test",
    ]);
}
