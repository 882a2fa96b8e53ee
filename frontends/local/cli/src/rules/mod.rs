//! Grants, presets and secrets, and their translation to rules.
//!
//! ```text
//! --allow, --preset --> Grant  --\
//! --secret          --> Secret ---> workload record --plan--> effective grants --translate--> RulesSpec
//! ```

pub(crate) mod manage;
#[path = "../../../client/src/preset.rs"]
mod preset;
pub(crate) mod yaml;

use std::net::IpAddr;

use anyhow::{Context, anyhow, bail, ensure};
use nova_local::home::Home;
use nova_local::rules::{self, check, check_grant, plan};
use nova_local::shares::SharedPaths;
use nova_local::{grant, pod, records};
use nova_local_api::{Destination, Grant, Scheme, Secret, Workload};
use serde_json::{Value, json};

pub(crate) use self::preset::Preset;
use crate::{network, output, secret};

const GRANT_SYNTAX: &str = "[METHOD[,METHOD] ][SCHEME://]DESTINATION[:PORT][/PATH][ OPTION]...";
const EXAMPLES: &str = "  --allow db:5432
  --allow example.com
  --allow 'GET,POST https://api.example.com/v1/**'
  --allow 'git.corp.example:22 addresses=10.1.0.0/16'
  --allow udp://ntp.example.com:123";

/// The flags of `nova run` that become rules.
#[derive(Clone, Default, serde::Serialize, clap::Args)]
pub(crate) struct RuleArgs {
    /// Allow calls to a workload, host, URL or address
    ///
    /// For example: db, db:5432, example.com, '*.example.com', 10.1.0.0/16:22, udp://ntp.example.com:123 or 'GET,POST
    /// https://api.example.com/v1/**'. Append ' addresses=CIDR' for a name with private addresses, or ' websocket' to
    /// allow upgrades. Append ' tools=search,read' to the URL of an MCP server to allow only these tools.
    ///
    /// A service of a Compose project is SERVICE.PROJECT.local.nova. A server on this machine is
    /// host.docker.internal:PORT, and '*' is every public host. Grants add up, so a narrow one does not limit a
    /// wider one.
    #[arg(long, value_name = "GRANT")]
    pub(crate) allow: Vec<String>,
    /// Allow a package registry, a model API, or the grants in a file
    ///
    /// Registries: alpine, apt, cargo, conda, github-read, go, huggingface, maven, npm, pypi, rubygems.
    ///
    /// Model APIs: anthropic, gemini, mistral, openai, openrouter. Each includes a --secret for its usual variable, such
    /// as OPENAI_API_KEY.
    ///
    /// A name with a slash is a file, with one grant per line.
    #[arg(long, value_name = "NAME|PATH", value_delimiter = ',')]
    pub(crate) preset: Vec<String>,
    /// Add the value of the variable NAME to HTTPS requests to HOST
    ///
    /// The app sees only a placeholder in NAME. Append ',HOST' for more hosts, ',file=PATH' to follow the value in a
    /// file, and ',header=NAME' or ',parameter=NAME' to choose where the placeholder is replaced.
    ///
    /// Only the grants that name HOST exactly carry the secret. They do not accept any other credential, unless you
    /// append ',app_credentials=allow'.
    ///
    /// Without such a grant, this adds one for every HTTPS request to HOST. If --allow lists any external URL,
    /// write that grant yourself.
    #[arg(long, value_name = "NAME@HOST")]
    pub(crate) secret: Vec<String>,
    /// Do not report or suggest the denied calls to a host, such as an app's telemetry
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_ignored_host)]
    pub(crate) ignore_denied: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct ExportArgs {
    /// Print the matching workloads file instead, without environment values
    #[arg(long)]
    workloads: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Secret values by credential name.
pub(crate) type SecretValues = Vec<(String, zeroize::Zeroizing<Vec<u8>>)>;

/// The names by which the user knows a workload's settings: its flags, or its Compose keys.
struct SettingNames {
    allow: &'static str,
    secret: &'static str,
    env: &'static str,
}

impl SettingNames {
    fn new(workload: &Workload) -> Self {
        match workload.project {
            Some(_) => Self { allow: "x-nova.allow", secret: "x-nova.secrets", env: "environment" },
            None => Self { allow: "--allow", secret: "--secret", env: "-e" },
        }
    }
}

/// Returns the sections of `nova run --help` on grants and presets.
pub(crate) fn help() -> String {
    let names = preset::BUILT_IN.map(|(name, _)| name).join(", ");
    let presets = textwrap::fill(&names, output::wrap_options().initial_indent("  ").subsequent_indent("  "));

    format!("Grants:\n  {GRANT_SYNTAX}\n\n{EXAMPLES}\n\nPresets:\n{presets}")
}

impl RuleArgs {
    /// Sets the grants, secrets and placeholder variables of a new workload, whose name and pod UID are set.
    pub(crate) fn configure(&self, workload: &mut Workload, shared: &SharedPaths) -> anyhow::Result<SecretValues> {
        for text in &self.allow {
            workload.grants.push(parse_allow("--allow", text)?);
        }

        // If a URL had a misspelled host, an implied grant would lift the restriction that it was meant to be.
        let is_url =
            |grant: &Grant| matches!((grant.scheme, &grant.to), (Scheme::Http | Scheme::Https, Destination::Host(_)));
        let implies_grants = !workload.grants.iter().any(is_url);

        let mut presets = Vec::new();
        for name in &self.preset {
            let preset = Preset::load(name, workload, shared)?;
            workload.grants.extend_from_slice(&preset.grants);
            workload.ignored_hosts.extend(preset.ignored_hosts.iter().cloned());
            presets.push(preset);
        }
        workload.ignored_hosts.extend(self.ignore_denied.iter().cloned());

        let mut values = SecretValues::new();
        for flag in &self.secret {
            let (secret, value) = secret::read(SettingNames::new(workload).secret, flag, &workload.pod_uid, shared)?;
            values.push((secret.credential.clone(), value));
            add_secret(workload, secret, implies_grants)?;
        }
        for preset in &presets {
            let added = add_preset_secrets(workload, preset, shared);
            values.extend(added.with_context(|| format!("cannot use the preset {}", preset.name))?);
        }

        nova_local::secret::configure_git(workload);
        nova_local::secret::check_files(workload, &[])?;
        check(workload)?;
        Ok(values)
    }
}

/// `nova export`.
pub(crate) fn export(home: &Home, args: &ExportArgs) -> anyhow::Result<()> {
    let workloads = records::list(home)?;
    match (args.workloads, args.json) {
        (false, false) => output::print(&yaml::file(&rules::export(&workloads))),
        (false, true) => output::print_json(&rules::export(&workloads)),
        (true, false) => output::print(&serde_saphyr::to_string(&workloads_file(workloads))?),
        (true, true) => output::print_json(&workloads_file(workloads)),
    }
}

/// Like [`parse_grant`], with an error that names the `setting` and has examples.
fn parse_allow(setting: &str, text: &str) -> anyhow::Result<Grant> {
    parse_grant(text).map_err(|error| anyhow!("invalid {setting} {text:?}: {error:#}\nExamples:\n{EXAMPLES}"))
}

pub(crate) fn parse_grant(text: &str) -> anyhow::Result<Grant> {
    let grant = grant::parse(text)?;
    if let Destination::Range(range) = &grant.to
        && let IpAddr::V4(address) = range.addr()
        && range.prefix_len() == range.max_prefix_len()
    {
        ensure!(!network::is_own_address(address)?, "{address} belongs to this machine; {}", grant::HOST_PORT_REMEDY);
    }

    check_grant(&grant)?;
    Ok(grant)
}

fn parse_ignored_host(text: &str) -> anyhow::Result<String> {
    match grant::parse_destination(text) {
        Ok(Destination::Host(name)) => Ok(name),
        _ => bail!("expected a host name such as example.com or '*.example.com'"),
    }
}

/// Adds the secrets of `preset` that the user has not replaced. They imply no grants.
fn add_preset_secrets(workload: &mut Workload, preset: &Preset, shared: &SharedPaths) -> anyhow::Result<SecretValues> {
    let missing: Vec<_> = preset.secrets.iter().filter(|flag| !secret::is_replaced(flag, &workload.secrets)).collect();

    let mut values = SecretValues::new();
    for flag in missing {
        let (secret, value) = secret::read(SettingNames::new(workload).secret, flag, &workload.pod_uid, shared)?;
        values.push((secret.credential.clone(), value));
        add_secret(workload, secret, false)?;
    }

    Ok(values)
}

fn add_secret(workload: &mut Workload, secret: Secret, implies_grants: bool) -> anyhow::Result<()> {
    let SettingNames { allow, secret: setting, env } = SettingNames::new(workload);
    let variable = &secret.variable;
    let previous = workload.guest.env.insert(variable.clone(), nova_local::secret::placeholder(&secret));
    ensure!(
        previous.is_none(),
        "invalid {setting} {variable}: the variable is already set; remove it from {env}, or list its hosts together"
    );

    if let Some(other) = workload.secrets.iter().find(|other| other.placeholder_name() == secret.placeholder_name()) {
        bail!("invalid {setting} {variable}: it has the same placeholder as {}; rename one", other.variable);
    }

    for host in &secret.hosts {
        if plan::https_ports(&workload.grants, host).is_empty() {
            // An implied grant would have neither the limits nor the addresses of a wildcard for the host's domain.
            let mut covering = workload.grants.iter().filter(|grant| grant.to.includes(host));
            let has_settings = covering.any(|grant| grant.intercepts() || !grant.addresses.is_empty());
            ensure!(
                implies_grants && !has_settings,
                "invalid {setting} {variable}: no {allow} names https://{host}, and a wildcard carries no secret; \
                 check the spelling of both, or add {allow} https://{host} to allow every request to it"
            );

            output::note(&format!("nova: {setting} allows every request to https://{host}"));
            workload.grants.push(grant::parse(&format!("https://{host}"))?);
        }
    }

    workload.secrets.push(secret);
    Ok(())
}

/// Returns the workload table. Of the environment, only credential placeholders remain.
fn workloads_file(workloads: Vec<Workload>) -> Value {
    let is_placeholder = |text: &str| text.strip_prefix(nova_model::PLACEHOLDER).is_some_and(nova_model::is_plain_name);

    let mut pods = Vec::new();
    for mut workload in workloads.into_iter().filter(|workload| workload.damage.is_none()) {
        workload.guest.env.retain(|_, value| is_placeholder(value));
        workload.guest.options.files.clear();
        let mut pod = json!(pod::spec(&workload));
        remove_defaults(&mut pod);
        pods.push(pod);
    }

    json!({"trust_domain": pod::TRUST_DOMAIN, "endpoints": pods})
}

/// Removes absent and default keys, since a workloads file rejects a key without a value.
fn remove_defaults(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        Value::Object(map) => map.retain(|key, value| {
            remove_defaults(value);
            // An empty entrypoint clears the image's.
            let is_empty = (*value == json!([]) && key != "entrypoint") || *value == json!({});
            !(is_empty || matches!(value, Value::Null | Value::Bool(false)))
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
