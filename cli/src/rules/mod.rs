//! Grants, presets and secrets, and their translation to rules.
//!
//! ```text
//! --allow, --preset --> Grant  --\
//! --secret          --> Secret ---> workload record --plan--> effective grants --render--> rules.yaml
//! ```

mod plan;
pub(crate) mod render;

use std::collections::BTreeSet;
use std::slice;

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::Value;

pub(crate) use self::render::render;
use crate::grant::{Destination, Grant, NO_CREDENTIALS, NO_GET_BODY, Scheme, Scope, WorkloadRef};
use crate::home::Home;
use crate::secret::Secret;
use crate::shares::SharedPaths;
use crate::workload::{ExposedPort, Workload};
use crate::{names, output};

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
#[derive(Default, clap::Args)]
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

impl RuleArgs {
    /// Sets the grants, secrets and placeholder variables of a new workload, whose name and pod UID are set.
    pub(crate) fn apply_to(
        &self,
        home: &Home,
        shared: &SharedPaths,
        workload: &mut Workload,
    ) -> anyhow::Result<SecretValues> {
        let values = self.configure(workload, shared)?;

        // The services of a Compose project are created one by one, and may refer to later ones.
        if workload.project.is_none() {
            let mut workloads = Workload::list(home)?;
            workloads.push(workload.clone());
            for grant in &workload.grants {
                if let Some(cause) = inactive_cause(grant, workload, &workloads) {
                    output::note(&format!("nova: warning: {} has no effect yet: {cause}", flag(grant)));
                }
            }
        }

        Ok(values)
    }

    fn configure(&self, workload: &mut Workload, shared: &SharedPaths) -> anyhow::Result<SecretValues> {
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
            let (secret, value) = Secret::read(flag, &workload.pod_uid, shared)?;
            values.push((secret.credential.clone(), value));
            add_secret(workload, secret, implies_grants)?;
        }

        check(workload)?;
        Ok(values)
    }
}

/// `nova export`.
pub(crate) fn export(home: &Home, args: &ExportArgs) -> anyhow::Result<()> {
    let yaml = if args.workloads { workloads_file(home)? } else { render(&Workload::list(home)?) };
    if !args.json {
        return output::print(&yaml);
    }

    let value: Value = serde_saphyr::from_str(&yaml)?;
    output::print_json(&value)
}

/// Returns the shell-quoted flag for a grant.
pub(crate) fn flag(grant: &Grant) -> String {
    let text = grant.to_string();
    // Single quotes also prevent history expansion.
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-./:_".contains(&byte));
    if is_plain { format!("--allow {text}") } else { format!("--allow '{}'", text.replace('\'', r"'\''")) }
}

/// Returns `workload` with one more grant, and the YAML of the rules that this adds or changes.
pub(crate) fn with_grant(workload: &Workload, grant: &Grant, all: &[Workload]) -> anyhow::Result<(Workload, String)> {
    check_grant(grant)?;
    if let Some(cause) = inactive_cause(grant, workload, all) {
        bail!(cause);
    }

    let mut changed = workload.clone();
    if !changed.grants.contains(grant) {
        changed.grants.push(grant.clone());
    }
    check(&changed)?;

    let existing = render::rules_of(workload, all);
    let added = render::rules_of(&changed, all).into_iter().filter(|rule| !existing.contains(rule));
    let yaml = render::list_rules(added);
    Ok((changed, yaml))
}

/// Returns the names and wildcards whose TLS is intercepted for `workload`.
pub(crate) fn intercepted_hosts(workload: &Workload) -> BTreeSet<String> {
    let grants = plan::effective_grants(workload);
    grants.iter().filter(|grant| grant.intercepts()).map(|grant| grant.to.to_string()).collect()
}

fn parse_grant(text: &str) -> anyhow::Result<Grant> {
    let grant = text.parse()?;
    check_grant(&grant)?;
    Ok(grant)
}

fn preset(name: &str) -> anyhow::Result<Vec<Grant>> {
    let Some((_, text)) = PRESETS.iter().find(|(known, _)| *known == name) else {
        bail!("unknown --preset {name:?}: use one of {}", PRESETS.map(|(name, _)| name).join(", "));
    };

    let mut grants = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let mut grant: Grant = line.parse()?;
        grant.options.extend([NO_CREDENTIALS, NO_GET_BODY]);
        grants.push(grant);
    }

    Ok(grants)
}

fn add_secret(workload: &mut Workload, secret: Secret, implies_grants: bool) -> anyhow::Result<()> {
    let variable = &secret.variable;
    let previous = workload.guest.env.insert(variable.clone(), secret.placeholder());
    ensure!(
        previous.is_none(),
        "invalid --secret {variable}: the variable is already set; remove -e, or list all hosts in one --secret"
    );

    for host in &secret.hosts {
        if let Some(other) = workload.secrets.iter().find(|other| other.hosts.contains(host)) {
            bail!(
                "invalid --secret {variable}: {host} already receives {0}, and a host takes one secret per workload; \
                 if both have the same value, set the app's {variable} to ${0}",
                other.variable
            );
        }
        if !plan::allows_https(&workload.grants, host) {
            ensure!(
                implies_grants,
                "invalid --secret {variable}: no --allow covers https://{host}; check the spelling of both, or add \
                 --allow https://{host} to allow every request to it"
            );
            output::note(&format!("nova: --secret allows every request to https://{host}"));
            workload.grants.push(format!("https://{host}").parse()?);
        }
    }

    workload.secrets.push(secret);
    Ok(())
}

/// Explains why `caller`'s grant to a workload yields no rule.
pub(crate) fn inactive_cause(grant: &Grant, caller: &Workload, all: &[Workload]) -> Option<String> {
    let Destination::Workload(to) = &grant.to else { return None };
    let name = &to.name;
    let port = grant.port.map_or("PORT".to_owned(), |port| port.to_string());
    let expose = format!("--expose {port}{}", if grant.is_inspected() { "/http" } else { "" });

    if let Some(callee) = all.iter().find(|callee| names::is_grant_to(grant, caller, callee)) {
        let has_port = render::exposed_ports(grant, callee).next().is_some();
        return if has_port { None } else { Some(format!("{to} was not started with {expose}")) };
    }

    let project = to.project(caller.project.as_deref());
    let mut cause = match project {
        Some(project) => format!("project {project} has no service {name}"),
        None => format!("there is no workload {name}; start it with --name {name} {expose}"),
    };

    if let Some(other) = all.iter().find(|other| other.name == *name || other.short_name() == name) {
        let origin = other.project.as_ref().map_or("`nova run`".to_owned(), |project| format!("project {project}"));
        let remedy = format!("{name} of {origin} must be allowed and called as {}", other.qualified_name());
        cause = if project.is_some() { format!("{cause}; {remedy}") } else { remedy };
    }

    Some(cause)
}

/// Lists the workloads whose existing grants now lead to the new workload `callee`, except those of its own project.
pub(crate) fn note_callers(callee: &Workload, all: &[Workload]) {
    let mut callers = Vec::new();
    for caller in all.iter().filter(|caller| caller.name != callee.name) {
        let is_sibling = callee.project.is_some() && caller.project == callee.project;
        let grants = caller.grants.iter().filter(|grant| names::is_grant_to(grant, caller, callee));
        let mut ports = grants.flat_map(|grant| render::exposed_ports(grant, callee));
        if !is_sibling && ports.next().is_some() {
            callers.push(caller.name.as_str());
        }
    }

    if !callers.is_empty() {
        output::note(&format!(
            "nova: existing grants let these workloads call {}: {}",
            callee.name,
            callers.join(", ")
        ));
    }
}

/// Checks one grant with the rule compiler.
pub(crate) fn check_grant(grant: &Grant) -> anyhow::Result<()> {
    let name = "app".to_owned();
    let mut grant = grant.clone();
    if let Destination::Workload(to) = &mut grant.to {
        *to = WorkloadRef { name: name.clone(), scope: Scope::Own };
    }

    let exposed = vec![ExposedPort { port: grant.port.unwrap_or(1), protocol: "http".to_owned() }];
    check(&Workload { name, exposed, grants: vec![grant], ..Workload::default() })
}

/// Checks that all grants and secrets of a workload become valid rules.
fn check(workload: &Workload) -> anyhow::Result<()> {
    let grants = plan::effective_grants(workload);
    for plain in &grants {
        if let Some(secure) = plan::conflict(plain, &grants) {
            bail!("{plain} conflicts with {secure}: a port serves either HTTP or HTTPS, so use one scheme");
        }
    }

    let no_files = |_: &str| Err(std::io::ErrorKind::NotFound.into());
    let parsed = nova_policy::rules::parse("", &render(slice::from_ref(workload)), false, &no_files);
    match parsed.err().and_then(|report| report.problems.into_iter().next()) {
        Some(problem) => bail!(problem.message),
        None => Ok(()),
    }
}

/// Returns the node's placements. Of the environment, only credential placeholders remain.
fn workloads_file(home: &Home) -> anyhow::Result<String> {
    let path = home.join("node/placements.yaml");
    let context = || format!("failed to read {}; run a workload first", path.display());
    let text = std::fs::read_to_string(&path).with_context(context)?;
    let mut file: Value = serde_saphyr::from_str(&text)?;

    let is_placeholder = |text: &str| text.strip_prefix(nova_model::PLACEHOLDER).is_some_and(nova_model::is_plain_name);
    for endpoint in file["endpoints"].as_array_mut().into_iter().flatten() {
        if let Some(env) = endpoint.pointer_mut("/guest/env").and_then(Value::as_object_mut) {
            env.retain(|_, value| value.as_str().is_some_and(is_placeholder));
        }
    }

    Ok(serde_saphyr::to_string(&file)?)
}

#[cfg(test)]
mod tests;
