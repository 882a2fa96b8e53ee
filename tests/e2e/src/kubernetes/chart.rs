//! Installs the Helm chart, and runs its controller in a cluster that has no nodes.

use std::fs;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{Cluster, IMAGE, output, wait_until};

/// The namespace of the release.
pub const NAMESPACE: &str = "nova-system";
/// The chart's directory.
pub const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/nova");
const WEBHOOK_PORT: u16 = 8443;

impl Cluster {
    /// Installs or upgrades the release `nova` with additional helm arguments. It waits for the CRDs but not for pods.
    pub fn install_chart(&self, args: &str) -> anyhow::Result<()> {
        let command = ["upgrade", "--install", "nova", CHART, "--create-namespace", "--namespace", NAMESPACE];
        output(self.command("helm").args(command).args(args.split_whitespace()))?;
        wait_until("the CRDs are served", || self.kubectl("wait --for=condition=Established crd --all")).map(drop)
    }

    /// Writes a kubeconfig with a token of a ServiceAccount, and returns its path on the control plane. With `node`, the
    /// token is bound to a pod on that Node, like an agent's. Both objects are created if necessary.
    pub fn kubeconfig(&self, namespace: &str, account: &str, node: Option<&str>) -> anyhow::Result<String> {
        let name = format!("{account}-{}", node.unwrap_or("unbound"));
        let mut request = format!("create token {account} --namespace={namespace}");
        if let Some(node) = node {
            self.apply(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}}))?;
            self.apply(json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace},
                "spec": {"nodeName": node, "serviceAccountName": account, "containers": [{"name": "app", "image": IMAGE}]},
            }))?;
            request += &format!(" --bound-object-kind=Pod --bound-object-name={name}");
        }

        let mut config: Value = serde_json::from_str(&self.kubectl("config view --flatten --output=json")?)?;
        config["users"][0]["user"] = json!({"token": self.kubectl(&request)?.trim()});
        config["contexts"][0]["context"]["namespace"] = json!(namespace);
        let path = format!("/run/kubernetes/{namespace}-{name}.kubeconfig");
        fs::write(self.path(&path), config.to_string())?;
        Ok(path)
    }

    /// Runs this build's controller as the chart's Deployment would: with its arguments, volumes and ServiceAccount, and
    /// behind the webhook's Service. The process is named `controller-<replica>` and has the address `10.88.0.2<replica>`.
    pub fn start_controller(&self, replica: u8, extra_args: &[&str]) -> anyhow::Result<()> {
        let name = format!("controller-{replica}");
        let address = format!("10.88.0.2{replica}");
        let pod = self.get(&format!("deployment nova-controller -n {NAMESPACE}"))?["spec"]["template"]["spec"].take();
        let container = &pod["containers"][0];
        let words = items(&container["command"]).skip(1).chain(items(&container["args"]));
        let mut args: Vec<_> = words.map(|word| text(word).replace("[::]", &address)).collect();

        for mount in items(&container["volumeMounts"]) {
            let volume = items(&pod["volumes"]).find(|volume| volume["name"] == mount["name"]).context("no volume")?;
            let path = text(&mount["mountPath"]);
            let dir = format!("/run/{name}");
            self.write_volume(volume, &format!("{dir}{path}"))?;
            args.iter_mut().for_each(|arg| *arg = arg.replace(&format!("={path}/"), &format!("={dir}{path}/")));
        }

        let mut argv = vec!["env".to_owned(), format!("POD_NAME={name}")];
        argv.push(match pod["serviceAccountName"].as_str() {
            Some(account) => format!("KUBECONFIG={}", self.kubeconfig(NAMESPACE, account, None)?),
            None => "KUBECONFIG=/nonexistent".to_owned(),
        });

        argv.push(self.bins.join("nova-controller").display().to_string());
        argv.extend(args.iter().map(|arg| arg.replace("0.0.0.0:", &format!("{address}:"))));
        output(self.command("ip").args(["address", "replace", &address, "dev", "lan"]))?;
        self.start_program(&name, argv.iter().map(String::as_str).chain(extra_args.iter().copied()))?;

        let url = format!("https://{address}:{WEBHOOK_PORT}/healthz");
        let started = wait_until(&format!("{name} serves or exits"), || {
            let has_exited = self.on("control", &format!("kill -0 $(</run/{name}.pid)")).is_err();
            if has_exited { Ok(false) } else { output(self.command("curl").args(["-fsSk", &url])).map(|_| true) }
        });
        ensure!(started.with_context(|| self.log(&name))?, "{name} has exited: {}", self.log(&name));

        self.apply(json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": "nova-webhook"}},
            "addressType": "IPv4", "ports": [{"name": "https", "port": WEBHOOK_PORT}],
            "endpoints": [{"addresses": [address], "conditions": {"ready": true}}],
        }))
    }

    /// Removes a replica from the webhook's Service and stops it.
    pub fn stop_controller(&self, replica: u8) -> anyhow::Result<()> {
        self.kubectl(&format!("delete endpointslice controller-{replica} -n {NAMESPACE}"))?;
        self.stop_program(&format!("controller-{replica}"))
    }

    /// Writes the files of a Secret, ConfigMap or projected token volume.
    fn write_volume(&self, volume: &Value, dir: &str) -> anyhow::Result<()> {
        fs::create_dir_all(self.path(dir))?;
        if let Some(audience) = volume["projected"]["sources"][0]["serviceAccountToken"]["audience"].as_str() {
            let token = self.kubectl(&format!("create token nova-controller -n {NAMESPACE} --audience={audience}"))?;
            return Ok(fs::write(self.path(&format!("{dir}/token")), token)?);
        }

        let (kind, name) = match (volume["secret"]["secretName"].as_str(), volume["configMap"]["name"].as_str()) {
            (Some(name), _) => ("secret", name),
            (_, Some(name)) => ("configmap", name),
            _ => return Ok(()),
        };

        for (file, value) in
            self.get(&format!("{kind} {name} -n {NAMESPACE}"))?["data"].as_object().into_iter().flatten()
        {
            let data = if kind == "secret" { STANDARD.decode(text(value))? } else { text(value).into() };
            fs::write(self.path(&format!("{dir}/{file}")), data)?;
        }

        Ok(())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
