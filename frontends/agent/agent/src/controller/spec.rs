//! Converts controller assignments to pod specs and validates them.

use nova_model::DEV_TRUST_DOMAIN;
use nova_model::spec::{
    DependencySpec, GuestSpec, PodSpec, PortSpec, SocketPolicySpec, SpecError, Validator, VolumeSpec,
};
use nova_proto::node::{ContainerSpec, Dependency, PodAssignment, Port, SocketPolicy, Volume};

use crate::placement::Placement;

/// Splits `pods` into valid placements and the errors of the others, by pod UID. If two pods conflict, the first wins.
/// Invalid policies are ignored, so that they fail no pod.
pub(super) fn check(
    trust_domain: &str,
    policies: &[SocketPolicy],
    pods: &[PodAssignment],
) -> (Vec<Placement>, Vec<(String, SpecError)>) {
    let mut validator = Validator::new(if trust_domain.is_empty() { DEV_TRUST_DOMAIN } else { trust_domain });
    for policy in policies {
        let SocketPolicy { name, workload_id, uds_socket } = policy.clone();
        if let Err(error) = validator.add_policy(SocketPolicySpec { name, workload_id, uds_socket }) {
            tracing::warn!(policy = policy.name, %error, "ignoring invalid socket policy from the controller");
        }
    }

    let mut valid = Vec::new();
    let mut invalid = Vec::new();
    for pod in pods {
        match Placement::new(&mut validator, pod_spec(pod.clone())) {
            Ok(placement) => valid.push(placement),
            Err(error) => invalid.push((pod.pod_uid.clone(), error)),
        }
    }

    (valid, invalid)
}

/// The exhaustive destructuring makes a new protobuf field a compile error until it is handled.
fn pod_spec(pod: PodAssignment) -> PodSpec {
    let PodAssignment { pod_uid, workload_id, tenant, labels, workload_ip, generation, spec } = pod;
    let ContainerSpec {
        runtime_class,
        image,
        image_digest,
        command,
        memory_mib,
        env,
        ports,
        isolation,
        credentials,
        dependencies,
        drain_timeout_ms,
        identity_front,
        uds_socket,
        volumes,
    } = spec.unwrap_or_default();

    let image = present(image);
    let memory_mib = present(memory_mib.into());
    PodSpec {
        workload_id,
        tenant,
        labels,
        pod_uid,
        generation: present(generation),
        workload_ip,
        ports: ports.into_iter().map(port_spec).collect(),
        drain_timeout_ms: drain_timeout_ms.map(u64::from),
        dependencies: dependencies.into_iter().map(dependency_spec).collect(),
        credentials,
        isolation: present(isolation),
        // An assignment must name its runtime class, so an empty one is not treated as absent.
        guest: Some(GuestSpec {
            image,
            command,
            memory_mib,
            env,
            runtime_class: Some(runtime_class),
            identity_front,
            ..GuestSpec::default()
        }),
        image_digest: present(image_digest),
        uds_socket: present(uds_socket),
        volumes: volumes.into_iter().map(|Volume { name, csi }| VolumeSpec { name, csi }).collect(),
        ..PodSpec::default()
    }
}

fn dependency_spec(Dependency { host, port, guest_ip }: Dependency) -> DependencySpec {
    DependencySpec { host, port: port.into(), guest_ip: present(guest_ip) }
}

/// An unset target stays 0 and is rejected, because protobuf cannot distinguish an omitted target from one meant to
/// equal the port.
fn port_spec(Port { name, port, target_port, mode, protocol, target_unix }: Port) -> PortSpec {
    let target_port = if target_port != 0 || target_unix.is_empty() { Some(target_port.into()) } else { None };
    let target_unix = present(target_unix);
    let protocol = present(protocol);
    PortSpec { name, port: port.into(), target_port, target_unix, mode, protocol, ..PortSpec::default() }
}

/// Returns `None` for the zero value, which protobuf uses for an absent field.
fn present<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn pod(uid: &str, ip: &str) -> PodAssignment {
        let port = |name: &str, port| Port {
            name: name.into(),
            port,
            target_port: 8080,
            mode: "mtls".into(),
            protocol: "http".into(),
            ..Port::default()
        };

        let spec = ContainerSpec {
            runtime_class: "nova-runtime".into(),
            command: vec!["/nova/nova-lab".into(), "a \"quoted\" word: [x, {y}]".into()],
            env: BTreeMap::from([("GREETING".to_owned(), "tab\tand ü".to_owned())]),
            ports: vec![port("https", 443), port("admin", 8443)],
            credentials: vec!["stripe".into()],
            drain_timeout_ms: Some(0),
            ..ContainerSpec::default()
        };

        PodAssignment {
            pod_uid: uid.into(),
            workload_id: uid.into(),
            tenant: "t".into(),
            workload_ip: ip.into(),
            spec: Some(spec),
            ..PodAssignment::default()
        }
    }

    /// Returns the diagnostics of a pod whose spec was modified by `change`.
    fn diagnostics(change: impl FnOnce(&mut ContainerSpec)) -> String {
        let mut bad_pod = pod("a", "10.64.3.21");
        change(bad_pod.spec.as_mut().unwrap());
        let (valid, mut invalid) = check("", &[], &[pod("b", "10.64.3.22"), bad_pod]);
        assert_eq!(valid.len(), 1, "the other pod must be unaffected");
        invalid.remove(0).1.to_string()
    }

    #[test]
    fn matches_placements_file() {
        let mut sent = pod("a", "10.64.3.21");
        sent.generation = 7;
        let (valid, invalid) = check("prod.example", &[], &[sent]);
        assert!(invalid.is_empty(), "{invalid:?}");

        let file = "trust_domain: prod.example\nendpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: a\n    \
                    workload_ip: 10.64.3.21\n    generation: 7\n    drain_timeout_ms: 0\n    credentials: [stripe]\n    ports:\n      \
                    - {name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}\n      \
                    - {name: admin, port: 8443, target_port: 8080, mode: mtls, protocol: http}\n    guest:\n      \
                    command: [/nova/nova-lab, 'a \"quoted\" word: [x, {y}]']\n      env: {GREETING: \"tab\\tand ü\"}\n";
        assert_eq!(valid, crate::placement::load::parse("p.yaml", file, None, None).unwrap());
    }

    #[test]
    fn reports_field_and_remedy() {
        let all = diagnostics(|spec| {
            spec.ports[1].target_port = 0;
            spec.ports[0].mode = "none".into();
            spec.runtime_class = "runc".into();
            spec.identity_front = true;
        });

        for field in ["ports[1].target_port: ", "ports[0].mode: ", "guest.runtime_class: ", "guest.identity_front: "] {
            assert!(all.contains(field), "{field}: {all}");
        }

        assert_eq!(all.matches("(remedy: ").count(), 4, "{all}");
        let duplicate = diagnostics(|spec| spec.ports[1].port = 443);
        assert!(duplicate.starts_with("ports[1]: duplicate port 443"), "{duplicate}");
    }

    #[test]
    fn applies_all_checks() {
        type Change = fn(&mut ContainerSpec);
        let cases: [(Change, &str); 7] = [
            (|spec| spec.image = "a\n".into(), "guest.image: "),
            (|spec| spec.runtime_class.clear(), "guest.runtime_class: "),
            (|spec| spec.command = vec![String::new(); 4097], "guest.command: command has 4097 items"),
            (|spec| spec.command[1] = "x".repeat(200_000), "guest.command[1]: command is 200000 bytes long"),
            (|spec| spec.env = (0..1025).map(|n| (format!("V{n}"), String::new())).collect(), "guest.env: env has"),
            (|spec| spec.ports[0].target_unix = "a".into(), "ports[0]: a port cannot have both"),
            (
                |spec| (spec.runtime_class, spec.image_digest) = ("external".into(), format!("sha256:{:064}", 1)),
                "image_digest: image_digest requires a syscall profile",
            ),
        ];

        for (change, expected) in cases {
            let text = diagnostics(change);
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn rejects_env_secret_without_leaking_it() {
        let text = diagnostics(|spec| drop(spec.env.insert("DB_PASSWORD".into(), "hunter2".into())));
        assert!(text.starts_with("guest.env: variable DB_PASSWORD holds a secret"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
        let mut bad_pod = pod("a", "10.64.3.21");
        bad_pod.spec.as_mut().unwrap().env.insert("DB_PASSWORD".into(), "hunter2".into());
        assert!(!format!("{bad_pod:?} {:?}", pod_spec(bad_pod.clone())).contains("hunter2"));
    }

    #[test]
    fn keeps_first_pod_on_ip_conflict() {
        let (valid, invalid) =
            check("", &[], &[pod("a", "10.64.3.21"), pod("b", "10.64.3.21"), pod("c", "10.64.3.22")]);
        let valid: Vec<&str> = valid.iter().map(Placement::pod_uid).collect();
        assert_eq!(valid, ["a", "c"]);
        assert!(invalid[0].0 == "b" && invalid[0].1.to_string().contains("already used by a"), "{invalid:?}");
    }

    #[test]
    fn invalid_trust_domain_fails_all_pods() {
        let (valid, invalid) = check("not a domain", &[], &[pod("a", "10.64.3.21"), pod("b", "10.64.3.22")]);
        assert!(valid.is_empty());
        assert!(invalid.len() == 2 && invalid[1].1.to_string().contains("trust_domain"), "{invalid:?}");
    }

    #[test]
    fn selects_socket_from_spec_or_policy() {
        let mut sent = pod("a", "10.64.3.21");
        let spec = sent.spec.as_mut().unwrap();
        spec.runtime_class = "external".into();
        spec.volumes = vec![Volume { name: "uds".into(), csi: true }];

        let policy = |name: &str, uds_socket: &str| SocketPolicy {
            name: name.into(),
            workload_id: "a".into(),
            uds_socket: uds_socket.into(),
        };

        let policies = [policy("a", "no/clean/name"), policy("b", "uds/policy.sock")];
        let requested = |pod: &PodAssignment| {
            let (valid, invalid) = check("", &policies, std::slice::from_ref(pod));
            assert!(invalid.is_empty(), "an invalid policy must not fail a pod: {invalid:?}");
            valid[0].requested_socket()
        };
        assert_eq!(requested(&sent), Some(("b".to_owned(), "uds/policy.sock".to_owned())));

        let mut explicit = sent.clone();
        explicit.spec.as_mut().unwrap().uds_socket = "uds/own.sock".into();
        assert_eq!(requested(&explicit), Some((String::new(), "uds/own.sock".to_owned())));

        for port in &mut sent.spec.as_mut().unwrap().ports {
            port.target_port = 0;
            port.target_unix = "app.sock".into();
        }

        assert_eq!(requested(&sent), Some((String::new(), "uds/app.sock".to_owned())));
    }

    #[test]
    fn rejects_uds_socket_on_vm() {
        let text = diagnostics(|spec| spec.uds_socket = "uds/app.sock".into());
        assert!(text.starts_with("uds_socket: ") && text.contains("runtime_mismatch"), "{text}");
        assert!(text.contains("target_unix"), "{text}");
    }
}
