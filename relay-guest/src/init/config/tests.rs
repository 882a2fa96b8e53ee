//! Guest configuration tests and a shared sample configuration.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;

use nova_proto::guest::{Dependency, ExitAction, HostLink, IngressTarget};

use super::*;

pub(crate) fn sample() -> GuestConfig {
    serde_json::from_value(serde_json::json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "000102030405060708090a0b0c0d0e0f",
        "link": {"vsock": {"host_cid": 2}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}],
        "dependencies": [{"host": "db.t.nova", "port": 5432, "guest_ip": "127.0.1.1"}],
        "hosts_file": "/etc/hosts", "modules": [], "is_guest_init": true, "relay_uid": 64001, "app_uid": 64002,
        "command": ["/nova/app"], "env": {"K": "V"}, "relay": "/nova/nova-relay", "shim": "/nova/nova-shim",
    }))
    .unwrap()
}

#[test]
fn rejects_file_accessible_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("guest.json");
    std::fs::write(&path, serde_json::to_vec(&sample()).unwrap()).unwrap();

    for mode in [0o640, 0o604, 0o610] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let error = load(&path).unwrap_err().to_string();
        assert!(error.contains("chmod 0600"), "{error}");
    }

    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    assert_eq!(load(&path).unwrap(), sample());
}

#[test]
fn rejects_unknown_key() {
    let mut config = serde_json::json!(sample());
    config["captur"] = true.into();

    let error = parse(config.to_string().as_bytes(), Path::new("-")).unwrap_err();
    assert!(error.to_string().contains("unknown field `captur`"), "{error}");
}

#[test]
fn lists_one_socket_per_dependency() {
    let mut config = GuestConfig { egress_dir: Some("/run/nova/egress".into()), ..sample() };
    let host = "other.t.nova".into();
    let socket = Some("other.sock".into());
    config.relay.dependencies.push(Dependency { host, port: 5432, guest_ip: Ipv4Addr::new(127, 0, 1, 2), socket });
    assert_eq!(validate(&config), Ok(()));

    let sockets = config.egress_sockets().into_iter().map(|socket| (socket.name, socket.dependency));
    let expected = [
        ("egress.sock", None),
        ("db.t.nova_5432.sock", Some("db.t.nova:5432")),
        ("other.sock", Some("other.t.nova:5432")),
    ];
    assert!(sockets.eq(expected.map(|(name, dependency)| (name.to_owned(), dependency.map(str::to_owned)))));
    assert_eq!(GuestConfig { egress_dir: None, ..config }.egress_sockets(), []);
}

#[test]
fn validates_egress_socket_names() {
    let long = "x".repeat(100);
    for (name, message) in [
        ("a/b", "single file name"),
        ("..", "single file name"),
        ("", "single file name"),
        ("a b", "single file name"),
        ("egress.sock", "two egress sockets"),
        (&long, "is 117 bytes, limit is 107"),
    ] {
        let mut config = GuestConfig { egress_dir: Some("/run/nova/egress".into()), ..sample() };
        config.relay.dependencies[0].socket = Some(name.to_owned());
        let error = validate(&config).expect_err(name).to_string();
        assert!(error.contains(message), "{name}: {error}");
    }

    let relative = GuestConfig { egress_dir: Some("egress".into()), ..sample() };
    assert!(validate(&relative).is_err());
}

#[test]
fn rejects_dirs_nested_with_socket_dir() {
    for (sockets, other) in [
        ("/run/nova", "/run/nova"),
        ("/run/nova", "/run/nova/egress"),
        ("/run/nova/egress/app", "/run/nova/egress"),
        ("/run/nova/app", "/run/nova/app/../egress"),
        ("/run/nova/./app/", "/run/nova/app/egress"),
    ] {
        let mut egress = GuestConfig { egress_dir: Some(other.into()), ..sample() };
        egress.relay.socket_dir = sockets.into();
        assert!(validate(&egress).is_err(), "{sockets} {other}: the app could replace the sockets");
        let mut trust = GuestConfig { trust_dir: Some(other.into()), ..sample() };
        trust.relay.socket_dir = sockets.into();
        assert!(validate(&trust).is_err(), "{sockets} {other}: the app could redirect root's writes");
    }

    let egress_dir = Some("/run/nova/egress".into());
    let trust_dir = Some("/run/nova/trust".into());
    let disjoint = GuestConfig { egress_dir, trust_dir, ..sample() };
    assert_eq!(validate(&disjoint), Ok(()), "siblings of the default socket_dir");
}

#[test]
fn requires_distinct_non_root_uids_in_vm() {
    for (relay, app) in [(Some(0), Some(1)), (None, Some(1)), (Some(1), None), (Some(1), Some(1))] {
        let config = GuestConfig { relay_uid: relay, app_uid: app, ..sample() };
        assert!(validate(&config).is_err(), "{relay:?} {app:?}");
    }
    assert!(validate(&GuestConfig { relay_uid: None, app_uid: None, is_guest_init: false, ..sample() }).is_ok());
}

#[test]
fn derives_socket_group() {
    assert_eq!(sample().socket_group(), None);
    let mut serving = sample();
    serving.relay.ingress = vec![IngressTarget::Socket("app.sock".into())];
    assert_eq!(serving.socket_group(), serving.app_uid);
    let explicit = GuestConfig { socket_gid: Some(65532), ..serving.clone() };
    assert_eq!((explicit.socket_group(), validate(&explicit)), (Some(65532), Ok(())));
    assert!(validate(&GuestConfig { socket_gid: Some(0), ..serving }).is_err(), "root group must be rejected");
}

#[test]
fn validates_service_mode() {
    let service = GuestConfig { command: Vec::new(), is_guest_init: false, app_uid: None, ..sample() };
    assert_eq!(validate(&service), Ok(()));
    assert!(service.powers_off() && !sample().powers_off());
    assert!(!GuestConfig { on_exit: Some(ExitAction::Exit), ..service.clone() }.powers_off());

    let mut process = service.clone();
    process.relay.link = HostLink::Unix { dir: "/x".into() };
    assert!(validate(&process).is_ok() && !process.powers_off());

    for (invalid, message) in [
        (GuestConfig { on_exit: Some(ExitAction::PowerOff), ..process }, "cannot power off"),
        (GuestConfig { is_guest_init: true, app_uid: Some(1), ..service.clone() }, "command is empty"),
        (GuestConfig { on_exit: Some(ExitAction::Exit), ..sample() }, "this guest has a command"),
        (GuestConfig { relay_uid: None, ..service.clone() }, "relay_uid is missing"),
        (GuestConfig { ready_timeout_s: 0, ..service }, "ready_timeout_s is 0"),
    ] {
        let error = validate(&invalid).expect_err(message).to_string();
        assert!(error.contains(message), "{message}: {error}");
    }
}

#[test]
fn requires_uids_with_syscall_supervision() {
    let config = GuestConfig { is_guest_init: false, syscalls: true, ..sample() };
    assert_eq!(validate(&config), Ok(()));

    for (relay, app) in [(Some(1), None), (None, Some(1)), (None, None)] {
        let error = validate(&GuestConfig { relay_uid: relay, app_uid: app, ..config.clone() }).unwrap_err();
        assert!(error.to_string().contains("use an unprivileged user"), "{relay:?} {app:?}: {error}");
    }

    let mut process = GuestConfig { relay_uid: None, app_uid: None, ..config };
    process.relay.link = HostLink::Unix { dir: "/x".into() };
    assert_eq!(validate(&process), Ok(()), "root in a process guest is unprivileged on the host");
}
