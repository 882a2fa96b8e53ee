//! Grants, presets and secrets, and their translation to rules.
//!
//! ```text
//! --allow, --preset --> Grant  --\
//! --secret          --> Secret ---> workload record --plan--> effective grants --translate--> RulesSpec
//! ```

pub(crate) mod yaml;

use anyhow::{anyhow, bail, ensure};
use nova_local::home::Home;
use nova_local::rules::{self, check, check_grant, plan};
use nova_local::shares::SharedPaths;
use nova_local::{config, grant, records};
use nova_proto::local::{Destination, Grant, GrantOption, Scheme, Secret, Workload};
use serde_json::{Value, json};

use crate::{output, secret};

/// Each file lists grants in the syntax of `--allow`, one per line.
const PRESETS: [(&str, &str); 6] = [
    ("apt", include_str!("../../presets/apt.txt")),
    ("cargo", include_str!("../../presets/cargo.txt")),
    ("github-read", include_str!("../../presets/github-read.txt")),
    ("go", include_str!("../../presets/go.txt")),
    ("npm", include_str!("../../presets/npm.txt")),
    ("pypi", include_str!("../../presets/pypi.txt")),
];
const EXAMPLES: &str = "Examples:
  --allow db:5432
  --allow example.com
  --allow 'GET,POST https://api.example.com/v1/**'
  --allow 'git.corp.example:22 addresses=10.1.0.0/16'
  --allow udp://ntp.example.com:123";

/// The flags of `nova run` that become rules.
#[derive(Default, serde::Serialize, clap::Args)]
pub(crate) struct RuleArgs {
    /// Allow calls to a workload, host, URL or address
    ///
    /// For example: db, db:5432, example.com, '*.example.com', 10.1.0.0/16:22, udp://ntp.example.com:123 or 'GET,POST
    /// https://api.example.com/v1/**'. Append ' addresses=CIDR' for a name with private addresses, or ' websocket' to
    /// allow upgrades.
    ///
    /// A service of a Compose project is SERVICE.PROJECT.local.nova.
    #[arg(long, value_name = "GRANT")]
    pub(crate) allow: Vec<String>,
    /// Allow downloads from a registry: apt, cargo, github-read, go, npm or pypi
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) preset: Vec<String>,
    /// Add the value of the variable NAME to HTTPS requests to HOST
    ///
    /// The app sees only a placeholder in NAME. Append ',HOST' for more hosts, ',file=PATH' to read the value from a
    /// file, and ',header=NAME' or ',parameter=NAME' to choose where the placeholder is replaced.
    ///
    /// Requests to HOST with any other credential are denied, unless you append ',app_credentials=allow'.
    ///
    /// Without an --allow for HOST, this allows every HTTPS request to it. If --allow lists any external URL, HOST
    /// needs a grant too.
    #[arg(long, value_name = "NAME@HOST")]
    pub(crate) secret: Vec<String>,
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

impl RuleArgs {
    /// Sets the grants, secrets and placeholder variables of a new workload, whose name and pod UID are set.
    pub(crate) fn configure(&self, workload: &mut Workload, shared: &SharedPaths) -> anyhow::Result<SecretValues> {
        for text in &self.allow {
            let grant =
                parse_grant(text).map_err(|error| anyhow!("invalid --allow {text:?}: {error:#}\n{EXAMPLES}"))?;
            workload.grants.push(grant);
        }

        // If a URL had a misspelled host, an implied grant would lift the restriction that it was meant to be.
        let is_url =
            |grant: &Grant| matches!((grant.scheme, &grant.to), (Scheme::Http | Scheme::Https, Destination::Host(_)));
        let implies_grants = !workload.grants.iter().any(is_url);

        for name in &self.preset {
            workload.grants.extend(preset(name)?);
        }

        let mut values = SecretValues::new();
        for flag in &self.secret {
            let (secret, value) = secret::read(SettingNames::new(workload).secret, flag, &workload.pod_uid, shared)?;
            values.push((secret.credential.clone(), value));
            add_secret(workload, secret, implies_grants)?;
        }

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

pub(crate) fn parse_grant(text: &str) -> anyhow::Result<Grant> {
    let grant = grant::parse(text)?;
    check_grant(&grant)?;
    Ok(grant)
}

pub(crate) fn preset(name: &str) -> anyhow::Result<Vec<Grant>> {
    let Some((_, text)) = PRESETS.iter().find(|(known, _)| *known == name) else {
        bail!("unknown preset {name:?}: use one of {}", PRESETS.map(|(name, _)| name).join(", "));
    };

    let mut grants = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let mut grant = grant::parse(line)?;
        grant.options.extend([GrantOption::NoCredentials, GrantOption::NoGetBody]);
        grants.push(grant);
    }

    Ok(grants)
}

fn add_secret(workload: &mut Workload, secret: Secret, implies_grants: bool) -> anyhow::Result<()> {
    let SettingNames { allow, secret: setting, env } = SettingNames::new(workload);
    let variable = &secret.variable;
    let previous = workload.guest.env.insert(variable.clone(), secret::placeholder(&secret));
    ensure!(
        previous.is_none(),
        "invalid {setting} {variable}: the variable is already set; remove it from {env}, or list its hosts together"
    );

    for host in &secret.hosts {
        if let Some(other) = workload.secrets.iter().find(|other| other.hosts.contains(host)) {
            bail!(
                "invalid {setting} {variable}: {host} already receives {0}, and a host takes one secret per workload; \
                 if both have the same value, set the app's {variable} to ${0}",
                other.variable
            );
        }
        if !plan::allows_https(&workload.grants, host) {
            ensure!(
                implies_grants,
                "invalid {setting} {variable}: no {allow} covers https://{host}; check the spelling of both, or add \
                 {allow} https://{host} to allow every request to it"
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
        let mut pod = json!(config::pod(&workload));
        remove_defaults(&mut pod);
        pods.push(pod);
    }

    json!({"trust_domain": config::TRUST_DOMAIN, "endpoints": pods})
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
