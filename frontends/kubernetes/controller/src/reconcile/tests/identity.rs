//! Credentials that are client certificates or tokens.

use k8s_openapi::ByteString;
use nova_engine::transport::choose_port;

use super::*;

/// Binds the Credential `key` for `a.test` to `shop/web`, and returns its state.
fn bind(world: &mut World, mut spec: Value) -> Value {
    spec["hosts"] = json!(["a.test"]);
    spec["workloads"] = json!({"namespace": "shop", "serviceAccounts": ["web"]});
    let credential = serde_json::from_value(json!({"metadata": {"name": "key"}, "spec": spec})).unwrap();
    put(&mut world.cluster.credentials, "", "key", credential);

    world.reconcile();
    world.statuses["/key"]["conditions"][0]["reason"].clone()
}

#[test]
fn credential_chooses_its_spiffe_id() {
    let partner = Some("spiffe://example.org/partner");
    let own = Some("spiffe://example.org/t/shop/w/web");

    for (required, written) in [(None, None), (partner, partner), (None, own), (partner, own), (partner, None)] {
        let mut to = json!({"external": "a.test", "port": 443});
        if let Some(id) = written {
            to["spiffe_id"] = id.into();
        }

        let mut world = shop();
        world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": to, "credential": "key"}]));
        bind(&mut world, json!({"form": "svid", "spiffe_id": required}));

        let data = data(&world.spec().bundle.as_ref().unwrap().0);
        assert_eq!(data.credentials.contains_key("key"), required == written, "{required:?} {written:?}");
    }
}

#[test]
fn frozen_policy_keeps_no_old_spiffe_id() {
    let has_rule = |world: &World| data(&world.spec().bundle.as_ref().unwrap().0).credentials.contains_key("key");
    let to = json!({"external": "a.test", "port": 443, "spiffe_id": "spiffe://example.org/old"});
    let rule = json!({"from": {"workload": "web"}, "to": to, "credential": "key"});

    let mut world = shop();
    world.policy("shop", "1", json!([rule]));
    bind(&mut world, json!({"form": "svid", "spiffe_id": "spiffe://example.org/old"}));

    // The rules of an oversized Policy keep their last form.
    let http = json!({"paths": [format!("/{}", "a".repeat(3 << 20))]});
    let padding = json!({"from": {"workload": "web"}, "to": {"external": "b.test", "port": 443}, "http": http});
    world.policy("shop", "1", json!([rule, padding]));
    world.reconcile();
    assert!(has_rule(&world));

    bind(&mut world, json!({"form": "svid", "spiffe_id": "spiffe://example.org/new"}));
    assert!(!has_rule(&world));
}

#[test]
fn revoked_rule_keeps_its_port() {
    let secure = json!({"from": {"workload": "web"}, "to": {"external": "a.test", "port": 443}, "credential": "key"});
    let plain = json!({"from": {"workload": "web"}, "to": {"external": "*", "port": 80}});
    let revocations: [fn(&mut World); 2] = [
        |world| world.cluster.credentials = Arc::default(),
        |world| _ = bind(world, json!({"form": "svid", "spiffe_id": "spiffe://example.org/other"})),
    ];

    for (revoke, has_malformed_policy) in revocations.into_iter().flat_map(|revoke| [(revoke, false), (revoke, true)]) {
        let mut world = shop();
        world.policy("shop", "1", json!([secure, plain]));
        bind(&mut world, json!({"form": "svid"}));

        if has_malformed_policy {
            let policy = json!({"metadata": {"name": "other", "namespace": "shop"}, "spec": {"rules": [{"x": 1}]}});
            put(&mut world.cluster.policies, "shop", "other", serde_json::from_value(policy).unwrap());
        }
        revoke(&mut world);
        world.reconcile();

        let data = data(&world.spec().bundle.as_ref().unwrap().0);
        assert!(data.credentials.is_empty());
        assert_eq!(choose_port(&data, "shop/web", &"a.test".parse().unwrap(), 80, |_| None), 443);
    }
}

#[test]
fn status_reports_hidden_rule() {
    let rule = |port| json!({"from": {"workload": "web"}, "to": {"external": "a.test", "port": port}, "http": {}});

    let mut world = shop();
    world.policy("shop", "1", json!([rule(443), rule(80)]));
    world.reconcile();

    let statuses = json!(world.statuses).to_string();
    assert!(statuses.contains("calls to port 80 go there"), "{statuses}");
}

#[test]
fn only_stored_forms_have_source() {
    let source = json!({"secret": {"name": "key"}});
    let token = json!({"audience": "a"});

    for (spec, state) in [
        (json!({"form": "svid"}), "Available"),
        (json!({"form": "bearer", "token": token}), "NeedsSpire"),
        (json!({"form": "certificate", "source": source}), "Missing"),
        (json!({"form": "certificate"}), "Invalid"),
        (json!({"form": "svid", "source": source}), "Invalid"),
        (json!({"form": "svid", "spiffe_id": "partner"}), "Invalid"),
        (json!({"form": "bearer", "token": token, "source": source}), "Invalid"),
    ] {
        let mut world = shop();
        assert_eq!(bind(&mut world, spec.clone()), state, "{spec}");

        let needs_no_value = world.spec().pods["web"].identity_credentials == ["key"];
        assert_eq!(needs_no_value, matches!(state, "Available" | "NeedsSpire"), "{spec}");
    }
}

#[test]
fn seals_chain_and_key() {
    let mut world = shop();
    world.reconcile();
    let sealing_key = world.publish_sealing_key();

    let key = rcgen::KeyPair::generate().unwrap();
    let chain = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
    let fields =
        json!({"tls.crt": ByteString(chain.clone().into()), "tls.key": ByteString(key.serialize_pem().into())});
    let secret = serde_json::from_value(json!({"metadata": {"resourceVersion": "1"}, "data": fields})).unwrap();
    put(&mut world.cluster.secrets, "nova", "key", StoredSecret::from_secret(secret).unwrap());
    bind(&mut world, json!({"form": "certificate", "source": {"secret": {"name": "key"}}}));

    let context = SealContext { node: "n1", namespace: "shop", name: "key" };
    let opened = context.open(&sealing_key, &world.spec().credentials["key"].data).unwrap();
    assert_eq!(*opened, (chain + &key.serialize_pem()).into_bytes());
}
