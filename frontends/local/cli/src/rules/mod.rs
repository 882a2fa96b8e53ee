//! The flags and commands for grants, presets and secrets.
//!
//! ```text
//! --allow, --preset --> Grant  --\
//! --secret          --> Secret ---> workload record --plan--> effective grants --translate--> RulesSpec
//! ```

pub(crate) mod manage;
pub(crate) mod yaml;

use nova_local::home::Home;
use nova_local::{pod, records, rules};
use nova_local_api::Workload;
use nova_local_client::{AccessRequest, GRANT_EXAMPLES, Preset, parse_ignored_host};
use serde_json::{Value, json};

use crate::output;

const GRANT_SYNTAX: &str = "[METHOD[,METHOD] ][SCHEME://]DESTINATION[:PORT][/PATH][ OPTION]...";

/// The flags of `nova run` that become rules.
#[derive(clap::Args)]
pub(crate) struct RuleArgs {
    /// Allow calls to a workload, host, URL or address
    ///
    /// For example: db, db:5432, example.com, '*.example.com', 10.1.0.0/16:22, udp://ntp.example.com:123 or 'GET,POST
    /// https://api.example.com/v1/**'. Append ' addresses=CIDR' for a name with private addresses, or ' websocket' to
    /// allow upgrades. Append ' tools=search,read' to the URL of an MCP server to allow only these tools.
    ///
    /// A server on this machine is host.docker.internal:PORT, and '*' is every public host. Grants add up, so a narrow
    /// one does not limit a wider one.
    #[arg(long, value_name = "GRANT")]
    allow: Vec<String>,
    /// Allow a package registry, a model API, or the grants in a file
    ///
    /// Registries: alpine, apt, cargo, conda, github-read, go, huggingface, maven, npm, pypi, rubygems.
    ///
    /// Model APIs: anthropic, gemini, mistral, openai, openrouter. Each includes a --secret for its usual variable, such
    /// as OPENAI_API_KEY.
    ///
    /// A name with a slash is a file, with one grant per line.
    #[arg(long, value_name = "NAME|PATH", value_delimiter = ',')]
    preset: Vec<String>,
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
    secret: Vec<String>,
    /// Do not report or suggest the denied calls to a host, such as an app's telemetry
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_ignored_host)]
    ignore_denied: Vec<String>,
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

/// Returns the sections of `nova run --help` on grants and presets.
pub(crate) fn help() -> String {
    let names = Preset::built_in_names().join(", ");
    let presets = textwrap::fill(&names, output::wrap_options().initial_indent("  ").subsequent_indent("  "));

    format!("Grants:\n  {GRANT_SYNTAX}\n\n{GRANT_EXAMPLES}\n\nPresets:\n{presets}")
}

impl RuleArgs {
    pub(crate) fn to_request(&self) -> AccessRequest {
        AccessRequest {
            allow: self.allow.clone(),
            preset: self.preset.clone(),
            secret: self.secret.clone(),
            ignore_denied: self.ignore_denied.clone(),
        }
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

/// Returns the workload table. Of the environment, only credential placeholders remain.
fn workloads_file(workloads: Vec<Workload>) -> Value {
    let is_placeholder = |text: &str| text.strip_prefix(nova_model::PLACEHOLDER).is_some_and(nova_model::is_plain_name);

    let mut pods = Vec::new();
    for mut workload in workloads.into_iter().filter(|workload| workload.damage.is_none()) {
        workload.spec.guest.env.retain(|_, value| is_placeholder(value));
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
