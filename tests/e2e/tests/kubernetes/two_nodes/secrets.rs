//! Credential injection, client certificates, SVID renewal under load, and SPIRE as the issuer.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, NODES, scripts_dir, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::agent::{FIRST_CALLS, Site};
use super::{query, release};

/// Asks the API server, which stands in for an external API, whose token the request had.
pub(super) const WHO_AM_I: &str = r#"wget -q -O - --header 'Content-Type: application/json' --post-data '{}' \
    http://kubernetes.default.svc/apis/authentication.k8s.io/v1/selfsubjectreviews"#;

/// Gives the release the external CAs `cluster`, which is the API server's, and `partner`.
pub(super) fn add_external_cas(cluster: &Cluster) -> anyhow::Result<()> {
    let pki = cluster.dir()?.join("pki/apiserver.crt");
    let ca = cluster.on("control", &format!("sed '1,/END CERT/d' {}", pki.display()))?;
    std::fs::write(
        cluster.path("/run/cas.json"),
        json!({"externalCAs": [{"name": "cluster", "pem": ca}, create_partner_ca(cluster)?]}).to_string(),
    )?;

    cluster.install_chart("--reuse-values --values /run/cas.json")?;
    release::wait_ready(cluster)
}

/// Stores a token of a ServiceAccount in the Secret `api`.
pub(super) fn store_token(site: &Site<'_>, account: &str) -> anyhow::Result<()> {
    let create = format!("create secret generic api -n {NAMESPACE} --type=nova.io/credential --dry-run=client -o json");
    let token = format!("kubectl create token {account} -n {}", site.namespace);
    let script = format!("{token} | kubectl {create} --from-file=value=/dev/stdin | kubectl apply -f -");
    site.cluster.on("control", &script).map(drop)
}

/// Lets `callers` make the request [`WHO_AM_I`] with the Credential `api`, and binds that to `holders`.
pub(super) fn allow_api_calls(site: &Site<'_>, callers: &[&str], holders: &[&str]) -> anyhow::Result<()> {
    let rule = |name| {
        json!({
            "from": {"workload": name}, "to": {"service": "kubernetes", "namespace": "default", "port": 443, "ca": "cluster"},
            "http": {"methods": ["POST"], "paths": ["/apis/**"]}, "credential": "api",
        })
    };
    let rules: Vec<_> = callers.iter().map(rule).collect();
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": "api"}), json!({"rules": rules}))?;

    let spec = json!({
        "form": "bearer", "hosts": ["kubernetes.default.svc"], "ca": "cluster",
        "source": {"secret": {"name": "api"}},
        "workloads": {"namespace": site.namespace, "serviceAccounts": holders},
    });
    site.apply("nova.io/v1alpha1", "Credential", json!({"name": "api"}), spec)
}

/// Binds a Credential to running pods, then rotates and deletes it.
pub(super) fn inject_credential(cluster: &Cluster) -> anyhow::Result<()> {
    add_external_cas(cluster)?;

    Site::run(cluster, "inject", "shared", |site| {
        let clients = [("client-0", "shared"), ("client-1", "dedicated"), ("client-2", "shared")];
        // The other node has only the server, unless the clients must run under Kata.
        let [node, other_node] = if cluster.has_kata() { NODES } else { [NODES[1], NODES[0]] };
        for (name, isolation) in clients {
            site.pod(name, node, isolation, &format!("{FIRST_CALLS}; sleep 1000"))?;
            site.expect_first_calls(name)?;
        }

        allow_api_calls(site, &clients.map(|(name, _)| name), &["client-0", "client-1"])?;
        let expect = |client: &str, text: &str| {
            wait_until(&format!("{client} gets {text}"), || {
                let response = cluster.exec("inject", client, &format!("{WHO_AM_I} 2>&1 || :"))?;
                ensure!(response.contains(text), "{response}");
                Ok(())
            })
        };

        for account in ["server", "default"] {
            store_token(site, account)?;
            ["client-0", "client-1"].iter().try_for_each(|client| expect(client, &format!("inject:{account}")))?;
        }

        expect("client-2", "HTTP/1.1 403")?;
        let files = |node| cluster.on(node, "find /run/nova -type f -name api | wc -l");
        ensure!([files(other_node)?, files(node)?] == ["0\n", "2\n"], "the value is on the wrong nodes");

        cluster.kubectl("delete credential api")?;
        ["client-0", "client-1"].iter().try_for_each(|client| expect(client, "refused"))?;

        wait_until("the value has left the node", || {
            ensure!(files(node)? == "0\n");
            Ok(())
        })?;

        cluster.kubectl(&format!("delete secret api -n {NAMESPACE}"))?;
        call_partner(site, "client-1", json!({"form": "svid"}), json!({}))
    })
}

/// Creates the self-signed certificate of `partner.lab.test`, and returns its entry of `externalCAs`.
fn create_partner_ca(cluster: &Cluster) -> anyhow::Result<Value> {
    let key = rcgen::KeyPair::generate()?;
    let certificate = rcgen::CertificateParams::new(["partner.lab.test".to_owned()])?.self_signed(&key)?.pem();
    std::fs::write(cluster.path("/run/partner.pem"), key.serialize_pem() + &certificate)?;
    Ok(json!({"name": "partner", "pem": certificate}))
}

/// Completes `credential` and `rule` for `partner.lab.test`, and checks that the server learns the ID of `client`.
fn call_partner(site: &Site<'_>, client: &str, mut credential: Value, mut rule: Value) -> anyhow::Result<()> {
    let Site { cluster, namespace } = *site;
    let roots =
        cluster.kubectl(&format!(r"get configmap nova-trust -n {NAMESPACE} -o jsonpath={{.data.bundle\.pem}}"))?;
    std::fs::write(cluster.path("/run/partner-clients.pem"), roots)?;
    cluster.start_program("partner", ["python3", "-c", include_str!("apps/partner.py")])?;

    credential["hosts"] = json!(["partner.lab.test"]);
    credential["ca"] = json!("partner");
    credential["workloads"] = json!({"namespace": namespace, "serviceAccounts": [client]});
    site.apply("nova.io/v1alpha1", "Credential", json!({"name": "partner"}), credential)?;

    rule["from"] = json!({"workload": client});
    rule["to"] = json!({"external": "partner.lab.test", "port": 7443, "ca": "partner", "addresses": ["10.88.0.1/32"]});
    rule["credential"] = json!("partner");
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": "partner"}), json!({"rules": [rule]}))?;

    let result = wait_until("the partner sees the client's identity", || {
        let response = cluster.exec(namespace, client, "wget -q -O - http://partner.lab.test:7443")?;
        ensure!(response.contains(&format!("spiffe://cluster.local/t/{namespace}/w/{client}")), "{response}");
        Ok(())
    });

    cluster.kubectl("delete credential partner")?;
    let stopped = cluster.stop_program("partner");
    result.and(stopped).with_context(|| cluster.log("partner"))
}

/// Calls without pause until the first SVIDs of both sides have expired.
pub(super) fn renew_under_load(cluster: &Cluster) -> anyhow::Result<()> {
    with_values(cluster, "--set identity.lifetime=60s", || {
        Site::run(cluster, "renewal", "shared", |site| {
            site.pod(
                "client-0",
                NODES[1],
                "shared",
                &format!("until [ -e /tmp/stop ]; do {FIRST_CALLS}; sleep 0.2; done"),
            )?;

            for (node, workload) in NODES.into_iter().zip(["server", "client-0"]) {
                let copy = format!("cp \"$(find /run/nova -path '*/renewal/{workload}.key')\" /run/first.pem");
                wait_until("the first SVID is issued", || cluster.on(node, &copy))?;
            }

            for node in NODES {
                let script = "! openssl x509 -in /run/first.pem -noout -checkend 0 && rm /run/first.pem";
                wait_until("the first SVID has expired", || cluster.on(node, script))?;
            }

            cluster.exec("renewal", "client-0", &format!("{FIRST_CALLS} >/proc/1/fd/1; touch /tmp/stop"))?;
            let log = cluster.kubectl("logs -n renewal client-0")?;
            let failures: Vec<_> = log.lines().filter(|line| *line != "hello").collect();
            ensure!(failures.is_empty() && log.lines().count() > 4, "{failures:?}");

            println!("{} requests, none failed", log.lines().count());
            report_expired_svids(cluster)
        })
    })
}

/// Stops the controller until the first node reports that its SVIDs have expired.
fn report_expired_svids(cluster: &Cluster) -> anyhow::Result<()> {
    let scale =
        |count: u8| cluster.kubectl(&format!("scale -n {NAMESPACE} deployment/nova-controller --replicas={count}"));
    let wait_for_message = |is_expected: fn(&str) -> bool| {
        wait_until("the NodeConfig has the expected message", || {
            let message = cluster.kubectl(&format!("get nodeconfig {} -o jsonpath={{.status.message}}", NODES[0]))?;
            ensure!(is_expected(&message), "{message}");
            Ok(())
        })
    };

    scale(0)?;
    let reported = wait_for_message(|message| message.starts_with("SVIDs have expired"));
    scale(2)?;

    reported?;
    wait_for_message(|message| !message.contains("SVIDs"))
}

/// Runs SPIRE on the first node. Entries are registered by hand, as the SPIRE controller manager would.
pub(super) fn use_spire(cluster: &Cluster) -> anyhow::Result<()> {
    let programs = Artifacts::from_env()?.spire.context("SPIRE is not installed")?;
    let programs = programs.display();
    let configs = scripts_dir().join("../spire");
    let spire = |script: &str| {
        let prelude = format!(
            r#"export DIR=/run/spire ADDRESS=127.0.0.1 TRUST_DOMAIN=cluster.local
               cli() {{ '{programs}/spire-server' "$@" -socketPath $DIR/server.sock; }}
               start() {{ '{programs}'/spire-$1 run -expandEnv -config '{}'/$1.conf "${{@:2}}" >>/var/log/spire 2>&1 & }}
               register() {{ cli entry create -parentID spiffe://$TRUST_DOMAIN/node -spiffeID spiffe://$TRUST_DOMAIN$1 -selector $2; }}"#,
            configs.display()
        );
        cluster.on(NODES[0], &format!("{prelude}\n{script}"))
    };

    spire("mkdir -p $DIR/{server,agent}; start server")?;
    wait_until("the SPIRE server is ready", || spire("cli bundle show >$DIR/bundle.pem"))?;

    spire(
        "start agent -joinToken $(cli token generate -spiffeID spiffe://$TRUST_DOMAIN/node | sed -n 's/^Token: //p')
         register /nova/supervisor unix:uid:0",
    )?;

    let cas = json!({"externalCAs": [create_partner_ca(cluster)?]});
    std::fs::write(cluster.path("/run/cas.json"), cas.to_string())?;

    let values = r#"--values /run/cas.json --set identity.spire.enabled=true,identity.spire.register=false
                    --set identity.spire.adminSocket=/run/spire/private/admin.sock --set node.nodeSelector.kubernetes\.io/hostname=node-1"#;
    let result = with_values(cluster, values, || {
        cluster.kubectl("create namespace spire")?;
        let site = Site { cluster, namespace: "spire" };
        let start = |name: &str, isolation: &str, script: &str| {
            site.pod(name, NODES[0], isolation, script)?;
            let uid = query(cluster, &format!("pod {name} -n spire"), ".metadata.uid")?.concat();
            spire(&format!("register /t/spire/w/{name} k8s:pod-uid:{uid}"))
        };

        start("server", "shared", super::agent::SERVER)?;
        site.expose("server", 8080)?;
        site.wait_for_server()?;
        start("client-0", "shared", FIRST_CALLS)?;
        site.expect_first_calls("client-0")?;

        start("client-1", "dedicated", &format!("{FIRST_CALLS}; sleep 1000"))?;
        site.expect_first_calls("client-1")?;
        let token = json!({"form": "bearer", "token": {"audience": "partner"}});
        call_partner(&site, "client-1", token, json!({"http": {"paths": ["/"]}}))?;

        ensure!(!cluster.kubectl("get csr -o json")?.contains("spire/"), "the agent requested an SVID");
        cluster.kubectl("delete namespace spire").map(drop)
    });

    // A server that shuts down cleanly would race with `rm` for its files.
    spire("pkill -KILL --parent 1 '^spire-'; rm -r $DIR")?;
    result
}

/// Runs `check` with other values of the chart, and rolls them back.
fn with_values(cluster: &Cluster, values: &str, check: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster.install_chart(&format!("--reuse-values {values}"))?;
    let result = release::wait_ready(cluster).and_then(|()| check());
    cluster.helm(&format!("rollback nova -n {NAMESPACE}"))?;
    release::wait_ready(cluster).and(result)
}
