use super::DestinationKind::{External, Literal, Workload};
use super::ForbiddenReason::{LinkLocal, Loopback, Metadata, Multicast, Private, Reserved, Tunnel, Unspecified};
use super::*;

const ALL_KINDS: [DestinationKind; 3] = [Workload, Literal, External];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Asserts that each address is denied with `reason` for every destination kind.
fn assert_denied(reason: ForbiddenReason, addresses: &[&str]) {
    for text in addresses {
        for kind in ALL_KINDS {
            assert_eq!(AddressGuard::default().check(ip(text), kind), Err(reason), "{text} as {kind:?}");
        }
    }
}

/// Asserts that each address is denied only for external destinations.
fn assert_private(addresses: &[&str]) {
    for text in addresses {
        let check = |kind| AddressGuard::default().check(ip(text), kind);
        assert_eq!(check(External), Err(Private), "{text}");
        assert_eq!((check(Workload), check(Literal)), (Ok(()), Ok(())), "{text}");
    }
}

fn assert_public(addresses: &[&str]) {
    for text in addresses {
        for kind in ALL_KINDS {
            assert_eq!(AddressGuard::default().check(ip(text), kind), Ok(()), "{text} as {kind:?}");
        }
    }
}

#[test]
fn denies_loopback_and_unspecified() {
    assert_denied(Unspecified, &["0.0.0.0", "0.1.2.3", "0.255.255.255", "::"]);
    assert_denied(Loopback, &["127.0.0.1", "127.1.2.3", "127.255.255.254", "::1"]);
}

#[test]
fn denies_private_ranges_for_external_hosts() {
    assert_private(&["10.0.0.1", "172.16.0.1", "172.31.255.255", "192.168.1.1"]);
    assert_private(&["100.64.0.1", "100.127.255.255", "fc00::1", "fd00::1", "fdff:ffff::1"]);
    assert_public(&["9.255.255.255", "11.0.0.0", "172.15.0.1", "172.32.0.1", "192.167.0.1"]);
    assert_public(&["100.63.0.1", "100.128.0.1"]);
}

#[test]
fn denies_link_local_and_metadata() {
    assert_denied(LinkLocal, &["169.254.0.1", "169.254.169.254", "169.254.170.2", "169.254.255.255"]);
    assert_denied(LinkLocal, &["fe80::1", "fe81::1", "febf::1", "fec0::1", "feff::1"]);
    assert_denied(Metadata, &["168.63.129.16", "100.100.100.200", "::ffff:168.63.129.16", "64:ff9b::a83f:8110"]);
    assert_denied(Metadata, &["fd00:ec2::254", "fd20:ce::254", "fd00:42::42", "fd00:c1::a9fe:a9fe"]);
    assert_denied(Metadata, &["fd00:ec2::23", "fd00:a9fe:a9fe::1"]);
}

#[test]
fn denies_multicast_and_class_e() {
    assert_denied(Multicast, &["224.0.0.1", "239.255.255.250", "255.255.255.255", "ff02::1", "ff0e::1"]);
    assert_denied(Reserved, &["240.0.0.1", "250.0.0.1", "255.255.255.254"]);
}

#[test]
fn allows_fake_ip_only_if_listed() {
    let guard = AddressGuard::default();
    for address in ["198.18.0.1", "198.19.9.9", "::ffff:198.18.0.1"].map(|text| text.parse().unwrap()) {
        assert_eq!(guard.check(address, DestinationKind::External), Err(ForbiddenReason::FakeIp));
        assert_eq!(guard.check(address, DestinationKind::Literal), Ok(()));
    }
}

#[test]
fn denies_reserved_ranges() {
    assert_denied(Reserved, &["192.0.0.8", "192.0.0.170", "192.0.0.192", "192.88.99.1"]);
    assert_denied(Reserved, &["192.0.2.1", "198.51.100.7", "203.0.113.9"]);
    assert_denied(Reserved, &["2001:db8::1", "3fff::1", "3fff:fff::1", "2001:2::1", "2001:10::1", "2001:2f::1"]);
    assert_denied(Reserved, &["100::1", "100:0:0:1::1", "5f00::1", "4000::1", "200::1"]);
}

#[test]
fn checks_ipv4_mapped_addresses() {
    assert_denied(Loopback, &["::ffff:127.0.0.1", "::ffff:7f00:1"]);
    assert_denied(LinkLocal, &["::ffff:169.254.169.254", "::ffff:a9fe:a9fe"]);
    assert_private(&["::ffff:10.0.0.1", "::ffff:a00:1"]);
    assert_public(&["::ffff:1.1.1.1", "::ffff:101:101"]);
}

#[test]
fn checks_ipv4_compatible_addresses() {
    assert_denied(Loopback, &["::127.0.0.1"]);
    assert_denied(LinkLocal, &["::a9fe:a9fe"]);
    assert_denied(Unspecified, &["::0.0.0.2"]);
    assert_private(&["::10.0.0.1"]);
}

#[test]
fn checks_nat64_under_known_prefixes() {
    assert_denied(LinkLocal, &["64:ff9b::a9fe:a9fe", "64:ff9b::169.254.169.254"]);
    assert_private(&["64:ff9b::10.0.0.1"]);
    assert_public(&["64:ff9b::808:808"]);
    assert_denied(Tunnel, &["64:ff9b:1::1", "64:ff9b:1::808:808", "64:ff9b:1:ffff::a9fe:a9fe"]);
    assert_denied(Reserved, &["64:ff9b:2::808:808"]);

    let prefixes = ["64:ff9b:1:2::/96", "2a00:1:2::/96"].map(|prefix| prefix.parse().unwrap());
    let guard = AddressGuard::new(Vec::new(), prefixes.into());
    for prefix in ["64:ff9b:1:2", "2a00:1:2"] {
        let check = |embedded: &str| guard.check(ip(&format!("{prefix}::{embedded}")), External);
        assert_eq!(check("808:808"), Ok(()));
        assert_eq!(check("a9fe:a9fe"), Err(LinkLocal));
        assert_eq!(check("a00:1"), Err(Private));
    }

    assert_eq!(guard.check(ip("64:ff9b:1::808:808"), External), Err(Tunnel), "unconfigured prefix");
}

#[test]
fn checks_6to4_addresses() {
    assert_denied(Loopback, &["2002:7f00:1::1"]);
    assert_denied(LinkLocal, &["2002:a9fe:a9fe::", "2002:a9fe:a9fe::1"]);
    assert_private(&["2002:a00:1::"]);
    assert_public(&["2002:808:808::1"]);
}

#[test]
fn denies_teredo() {
    assert_denied(Tunnel, &["2001::1", "2001:0:4136:e378:8000:63bf:3fff:fdd2"]);
}

#[test]
fn denies_isatap() {
    assert_denied(Tunnel, &["2606:4700::5efe:a00:1", "2606:4700::200:5efe:a00:1", "fd00::5efe:7f00:1"]);
}

#[test]
fn allows_public_addresses() {
    assert_public(&["1.1.1.1", "8.8.8.8", "2606:4700::1111", "2a00:1450:4007:816::200e"]);
}

#[test]
fn exempts_only_lab_ranges() {
    let guard = AddressGuard::new(vec!["127.0.0.0/8".parse().unwrap()], Vec::new());
    assert!(guard.allows(ip("127.0.0.1"), External));
    assert!(!guard.allows(ip("169.254.169.254"), External));
    assert!(!guard.allows(ip("::ffff:127.0.0.1"), External));
}
