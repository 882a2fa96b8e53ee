use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nova_kube_api::sealed::SealedCredential;
use nova_testkit::pki::fake_spire::FakeSpireAgent;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use super::*;

/// It has several lines, like a certificate and its key.
const VALUE: &[u8] = b"chain\nkey\n";

fn open(dir: &Path) -> Secrets {
    Secrets::open(SecretsConfig {
        dir: dir.to_owned(),
        node: "n1".to_owned(),
        namespace: "nova-system".to_owned(),
        supervisor_uid: nix::unistd::geteuid().as_raw(),
        spire: Some(dir.join("spire.sock")),
    })
    .unwrap()
}

fn tmpfs() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

/// Returns one pod that lists `key`, and a value that is sealed for the namespace `shop`.
fn spec(secrets: &Secrets, tenant: &str, isolation: &str) -> NodeConfigSpec {
    let mut pod = NodePod::default();
    pod.endpoint.tenant = tenant.to_owned();
    pod.endpoint.workload_id = "web".to_owned();
    pod.endpoint.credentials = vec!["key".to_owned()];
    pod.endpoint.isolation = Some(isolation.to_owned());
    let data =
        SealContext { node: "n1", namespace: "shop", name: "key" }.seal(&secrets.sealing_key.public_key(), VALUE);
    let credentials = [("key".to_owned(), SealedCredential { data: data.unwrap(), ..Default::default() })].into();
    NodeConfigSpec { pods: [("uid".to_owned(), pod)].into(), credentials, ..Default::default() }
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().next().is_none()
}

#[test]
fn credential_survives_restart_and_leaves_with_pod() {
    let dir = tmpfs();
    let spec = spec(&open(dir.path()), "shop", "shared");
    let secrets = open(dir.path());
    let file = dir.path().join("credentials/shop/key");
    assert!(secrets.check(&spec.pods["uid"]).unwrap_err().contains("kubectl describe credential key"));

    secrets.apply(&spec);
    secrets.check(&spec.pods["uid"]).unwrap();
    assert_eq!((fs::read(&file).unwrap(), file.metadata().unwrap().mode() & 0o777), (VALUE.to_vec(), 0o600));

    secrets.apply(&NodeConfigSpec { pods: Default::default(), ..spec });
    assert!(is_empty(&dir.path().join("credentials")));
}

#[test]
fn pod_needs_no_value_for_identity_credential() {
    let dir = tmpfs();
    let secrets = open(dir.path());

    let mut pod = spec(&secrets, "shop", "dedicated").pods.remove("uid").unwrap();
    pod.identity_credentials = vec!["key".to_owned()];
    secrets.check(&pod).unwrap();
}

/// Only `nova_agent`'s proxy limits a dedicated supervisor to its own pods.
#[tokio::test]
#[ignore = "needs root"]
async fn dedicated_user_cannot_bypass_spire_proxy() {
    let dir = tmpfs();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let server = FakeSpireAgent::start(&dir.path().join("spire.sock"), "nova.test");

    let socket = dir.path().join("identity.sock");
    let listener = nova_agent::host::sockets::listen(&socket, 0o666, None).unwrap();
    let admin_socket = server.socket.clone();
    tokio::spawn(async move { spire::forward(listener, &admin_socket, paths::SUPERVISOR_UID).await });

    for (uid, expected) in [(paths::SUPERVISOR_UID, true), (paths::DEDICATED_UIDS.0, false)] {
        let mut curl = Command::new("curl");
        curl.args(["--http2-prior-knowledge", "--noproxy", "*", "http://spire/", "--unix-socket"])
            .arg(&socket)
            .uid(uid);

        let output = tokio::task::spawn_blocking(move || curl.output()).await.unwrap().unwrap();
        assert_eq!(output.status.success(), expected, "{output:?}");
    }
}

#[test]
fn shared_supervisors_get_no_dedicated_credential() {
    let dir = tmpfs();
    let secrets = open(dir.path());
    secrets.apply(&spec(&secrets, "shop", "dedicated"));
    let own = dir.path().join("dedicated/web.shop/credentials");
    assert_eq!(own.join("shop/key").metadata().unwrap().mode() & 0o777, 0o600);
    assert!(is_empty(&dir.path().join("credentials")));

    secrets.apply(&NodeConfigSpec::default());
    assert!(is_empty(&own));
}

#[test]
fn dedicated_dir_follows_roots_and_loses_unused_key() {
    let dir = tmpfs();
    let secrets = open(dir.path());
    let dedicated_bundles = [("shop/web".to_owned(), Default::default())].into();
    secrets.apply(&NodeConfigSpec { dedicated_bundles, ..Default::default() });

    let roots = dir.path().join("dedicated/web.shop/svids/bundle.pem");
    for text in ["old", "new"] {
        let data = [TRUST_ROOTS, TRUST_KEYS].map(|key| (key.to_owned(), text.to_owned()));
        secrets.write_trust(&ConfigMap { data: Some(data.into()), ..Default::default() }).unwrap();
        assert_eq!(fs::read_to_string(&roots).unwrap(), text);
    }

    let layout = &secrets.svids.layout;
    let holder = Holder { workload: "shop/web".parse().unwrap(), is_dedicated: true };
    layout.write_secret(&holder, &layout.svid(&holder), b"key").unwrap();
    layout.prune_svids(&BTreeSet::new());
    assert!(roots.exists() && !layout.svid(&holder).exists());
}

#[test]
fn other_namespace_cannot_open_credential() {
    let dir = tmpfs();
    let secrets = open(dir.path());
    secrets.apply(&spec(&secrets, "bank", "shared"));
    assert!(is_empty(&dir.path().join("credentials")));
}

/// Returns a CA whose certificate has the default name, so that only its key tells it from another.
fn new_ca(parent: Option<&CertifiedIssuer<'_, KeyPair>>) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

    let key = KeyPair::generate().unwrap();
    match parent {
        Some(parent) => CertifiedIssuer::signed_by(params, key, parent).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

#[test]
fn renews_before_half_life_or_without_its_root() {
    let dir = tmpfs();
    let secrets = open(dir.path());
    let svids = &secrets.svids;
    let holder = Holder { workload: "shop/web".parse().unwrap(), is_dedicated: false };
    let now = SystemTime::now();

    let old_root = new_ca(None);
    let new_root = new_ca(None);
    let intermediate = new_ca(Some(&old_root));

    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.not_after = (now + Duration::from_secs(1000)).into();
    let pem = key.serialize_pem() + &params.signed_by(&key, &intermediate).unwrap().pem() + &intermediate.pem();

    let write = |path: &Path, text: &str, time| {
        files::write(path, text.as_bytes(), 0o600, None).unwrap();
        fs::File::open(path).unwrap().set_modified(time).unwrap();
    };

    write(&svids.layout.svid(&holder), &pem, now);
    write(&svids.layout.roots(), &old_root.pem(), now);
    let scheduled = svids.validity(&holder).unwrap().renew_at;
    let delay = scheduled.duration_since(now).unwrap();
    assert!((399..=500).contains(&delay.as_secs()), "{delay:?}");

    write(&svids.layout.roots(), &(new_root.pem() + &old_root.pem()), now + Duration::from_secs(1));
    assert_eq!(svids.validity(&holder).unwrap().renew_at, scheduled);

    write(&svids.layout.roots(), &new_root.pem(), now + Duration::from_secs(2));
    assert!(svids.validity(&holder).unwrap().renew_at < now);
}
