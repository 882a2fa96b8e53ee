//! Tests of the guest's configuration, and one that others begin with.

use std::os::unix::fs::PermissionsExt;

use super::*;

pub(crate) fn sample() -> GuestConfig {
    serde_json::from_value(serde_json::json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "000102030405060708090a0b0c0d0e0f",
        "link": {"vsock": {"host_cid": 2}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}],
        "dependencies": [{"host": "db.t.nova", "port": 5432, "guest_ip": "127.0.1.1"}],
        "hosts_file": "/etc/hosts", "modules": [], "is_guest_init": true, "relay_uid": 64001, "app_uid": 64002,
        "command": ["/nova/app"], "env": {"K": "V"}, "relay": "/nova/nova-relay",
    }))
    .expect("valid")
}

#[test]
fn a_file_that_others_can_read_is_refused_with_a_remedy() {
    let dir = tempfile::tempdir().expect("dir");
    let path = dir.path().join("guest.json");
    std::fs::write(&path, serde_json::to_vec(&sample()).expect("json")).expect("write");
    for mode in [0o640, 0o604, 0o610] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("chmod");
        let error = GuestConfig::load(&path).expect_err("exposed").to_string();
        assert!(error.contains("chmod 0600"), "{error}");
    }
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("chmod");
    assert_eq!(GuestConfig::load(&path).expect("valid"), sample());
}

#[test]
fn each_fixed_dependency_has_a_socket_of_its_own_beside_the_proxys() {
    let mut config = GuestConfig { egress_dir: Some("/run/nova/egress".into()), ..sample() };
    let second = Dependency {
        host: "other.t.nova".into(),
        socket: Some("other.sock".into()),
        ..sample().dependencies[0].clone()
    };
    config.dependencies.push(Dependency { guest_ip: Ipv4Addr::new(127, 0, 1, 2), ..second });
    assert_eq!(config.validate(), Ok(()));
    let sockets = config.egress_sockets().into_iter().map(|socket| (socket.name, socket.dependency));
    let wanted = [
        ("egress.sock", None),
        ("db.t.nova_5432.sock", Some("db.t.nova:5432")),
        ("other.sock", Some("other.t.nova:5432")),
    ];
    assert!(sockets.eq(wanted.map(|(name, dependency)| (name.to_owned(), dependency.map(str::to_owned)))));
    assert_eq!(GuestConfig { egress_dir: None, ..config }.egress_sockets(), []);
}

#[test]
fn names_of_egress_sockets_are_single_short_path_segments_and_differ() {
    let long = "x".repeat(100);
    for (name, problem) in [
        ("a/b", "one file name"),
        ("..", "one file name"),
        ("", "one file name"),
        ("a b", "one file name"),
        ("egress.sock", "two egress sockets"),
        (&long, "has 117 bytes and may have 107"),
    ] {
        let mut config = GuestConfig { egress_dir: Some("/run/nova/egress".into()), ..sample() };
        config.dependencies[0].socket = Some(name.to_owned());
        let error = config.validate().expect_err(name).to_string();
        assert!(error.contains(problem), "{name}: {error}");
    }
    let relative = GuestConfig { egress_dir: Some("egress".into()), ..sample() };
    assert!(relative.validate().is_err());
}

#[test]
fn no_folder_of_roots_is_in_the_apps_or_round_it() {
    for (sockets, other) in [
        ("/run/nova", "/run/nova"),
        ("/run/nova", "/run/nova/egress"),
        ("/run/nova/egress/app", "/run/nova/egress"),
        ("/run/nova/app", "/run/nova/app/../egress"),
        ("/run/nova/./app/", "/run/nova/app/egress"),
    ] {
        let egress = GuestConfig { socket_dir: sockets.into(), egress_dir: Some(other.into()), ..sample() };
        assert!(egress.validate().is_err(), "{sockets} {other}: the app could replace the sockets");
        let trust = GuestConfig { socket_dir: sockets.into(), trust_dir: Some(other.into()), ..sample() };
        assert!(trust.validate().is_err(), "{sockets} {other}: the app could lead root elsewhere");
    }
    let apart = GuestConfig {
        egress_dir: Some("/run/nova/egress".into()),
        trust_dir: Some("/run/nova/trust".into()),
        ..sample()
    };
    assert_eq!(apart.validate(), Ok(()), "beside the default");
}

#[test]
fn a_microvm_runs_nothing_as_root_and_nothing_as_the_relay() {
    for (relay, app) in [(Some(0), Some(1)), (None, Some(1)), (Some(1), None), (Some(1), Some(1))] {
        let config = GuestConfig { relay_uid: relay, app_uid: app, ..sample() };
        assert!(config.validate().is_err(), "{relay:?} {app:?}");
    }
    assert!(GuestConfig { relay_uid: None, app_uid: None, is_guest_init: false, ..sample() }.validate().is_ok());
}

#[test]
fn the_relay_joins_the_group_of_the_apps_sockets_where_there_are_any() {
    assert_eq!(sample().socket_group(), None);
    let serving = GuestConfig { ingress: vec![Ingress::Socket("app.sock".into())], ..sample() };
    assert_eq!(serving.socket_group(), serving.app_uid);
    let own = GuestConfig { socket_gid: Some(65532), ..serving.clone() };
    assert_eq!((own.socket_group(), own.validate()), (Some(65532), Ok(())));
    assert!(GuestConfig { socket_gid: Some(0), ..serving }.validate().is_err(), "that group is root's");
}

#[test]
fn a_service_has_no_app_and_ends_its_machine_but_never_somebody_elses() {
    let service = GuestConfig { command: Vec::new(), is_guest_init: false, app_uid: None, ..sample() };
    assert_eq!(service.validate(), Ok(()));
    assert!(service.powers_off() && !sample().powers_off());
    assert!(!GuestConfig { at_end: Some(AtEnd::Exit), ..service.clone() }.powers_off());
    let process = GuestConfig { link: Link::Unix { dir: "/x".into() }, ..service.clone() };
    assert!(process.validate().is_ok() && !process.powers_off());
    for (wrong, problem) in [
        (GuestConfig { at_end: Some(AtEnd::PowerOff), ..process }, "no machine of its own"),
        (GuestConfig { is_guest_init: true, app_uid: Some(1), ..service.clone() }, "command is empty"),
        (GuestConfig { at_end: Some(AtEnd::Exit), ..sample() }, "this guest has a command"),
        (GuestConfig { relay_uid: None, ..service.clone() }, "relay_uid is missing"),
        (GuestConfig { ready_timeout_s: 0, ..service }, "ready_timeout_s is 0"),
    ] {
        let error = wrong.validate().expect_err(problem).to_string();
        assert!(error.contains(problem), "{problem}: {error}");
    }
}

#[test]
fn an_app_whose_syscalls_the_node_decides_is_not_root_of_a_machine() {
    let config = GuestConfig { is_guest_init: false, syscalls: true, ..sample() };
    assert_eq!(config.validate(), Ok(()));
    for (relay, app) in [(Some(1), None), (None, Some(1)), (None, None)] {
        let error = GuestConfig { relay_uid: relay, app_uid: app, ..config.clone() }.validate().expect_err("refused");
        assert!(error.to_string().contains("give an unprivileged user"), "{relay:?} {app:?}: {error}");
    }
    let process = GuestConfig { relay_uid: None, app_uid: None, link: Link::Unix { dir: "/x".into() }, ..config };
    assert_eq!(process.validate(), Ok(()), "its root is none of the machine's");
}
