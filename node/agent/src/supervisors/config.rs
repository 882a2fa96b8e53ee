//! The configuration of a dedicated supervisor: a template of the operator's, and in it what is the instance's own.
//!
//! It is not made from the shared supervisor's configuration, which names certificates, credentials and CAs of all other workloads: what the
//! supervisor of a stranger's code may know, a person has written down.

use std::net::Ipv4Addr;
use std::path::Path;

use toml::{Table, Value};

use super::Ports;
use crate::dedicated::Instance;

/// What stands for the workload in the template, for example in the name of its bundle.
const WORKLOAD: &str = "{workload}";

/// What is the instance's own.
pub(super) struct Facts<'a> {
    pub(super) instance: &'a Instance,
    pub(super) ports: Ports,
    /// Its management address, if it has a network of its own.
    pub(super) address: Option<Ipv4Addr>,
    /// Folder that it alone may enter.
    pub(super) own: &'a Path,
    pub(super) guest_root: &'a Path,
    /// User and group to become.
    pub(super) runs_as: Option<(u32, u32)>,
    /// Whether this agent has credentials to hand over.
    pub(super) has_credentials: bool,
}

/// The text of its `supervisor.toml`.
pub(super) fn of_instance(template: &str, facts: &Facts<'_>) -> Result<String, String> {
    let workload = facts.instance.workload.as_str();
    let filled_in = template.replace(WORKLOAD, workload);
    let mut table = filled_in.parse::<Table>().map_err(|error| error.to_string())?;
    let agent = nix::unistd::geteuid().as_raw();
    let socket = || text(&facts.instance.socket);
    let own = |name: &str| text(&facts.own.join(name));

    let mut node: Vec<(&str, Value)> = vec![
        ("dedicated", workload.into()),
        ("instance", workload.into()),
        ("slot", 0.into()),
        ("run_dir", own("run")),
    ];
    if let Some((uid, gid)) = facts.runs_as {
        node.extend([("uid", uid.into()), ("gid", gid.into())]);
    }
    set(&mut table, "node", node)?;
    table.remove("endpoints");
    set(&mut table, "endpoints", vec![("control", socket()), ("novalet_uid", agent.into())])?;
    set(&mut table, "policy", vec![("store", own("store"))])?;
    let is_spire = table.get("identity").and_then(|identity| identity.get("source")?.as_str()) == Some("spire");
    if is_spire {
        // No delegate of SPIRE's agent: that would be given everybody's keys.
        set(&mut table, "identity", vec![("socket", socket()), ("agent_uid", agent.into())])?;
    }
    if facts.has_credentials {
        table.remove("credentials");
        let vault = format!("unix://{}", facts.instance.socket.display());
        set(&mut table, "credentials", vec![("vault", vault.into()), ("vault_uid", agent.into())])?;
    }
    let Ports { host, guest } = facts.ports;
    let guests = vec![("root", text(facts.guest_root)), ("host_port", host.into()), ("guest_port", guest.into())];
    set(&mut table, "guests", guests)?;
    let has_managed_routes = table.get("routes").and_then(|routes| routes.get("mode")?.as_str()) == Some("managed");
    if has_managed_routes && facts.address.is_none() {
        // Instances with different run directories would take each other's routes for leftovers.
        return Err(
            "managed routes need a network of the instance's own: write [routes] mode = \"external\"".to_owned()
        );
    }
    if let Some(address) = facts.address {
        // The template may have that of the shared one.
        set(&mut table, "resolver", vec![("bind", address.to_string().into())])?;
    }
    set(&mut table, "audit", vec![("file", own("audit.jsonl"))])?;
    set(&mut table, "admin", vec![("socket", own("admin.sock"))])?;
    toml::to_string(&table).map_err(|error| error.to_string())
}

/// Sets keys of a section, which may be missing.
fn set(table: &mut Table, section: &str, values: Vec<(&str, Value)>) -> Result<(), String> {
    let section_of = table.entry(section).or_insert_with(|| Table::new().into());
    let keys = section_of.as_table_mut().ok_or_else(|| format!("{section} must be a section: write [{section}]"))?;
    keys.extend(values.into_iter().map(|(key, value)| (key.to_owned(), value)));
    Ok(())
}

fn text(path: &Path) -> Value {
    path.display().to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEMPLATE: &str = "
[node]
id = \"node-1\"
[endpoints]
file = \"not this one\"
[policy]
bundle = \"/etc/nova/{workload}.tar.gz\"
keys = \"/etc/nova/keys.json\"
[identity]
source = \"spire\"
trust_domain = \"prod.example\"
socket = \"/run/spire/admin.sock\"
[credentials]
dir = \"/etc/nova/credentials\"
[routes]
mode = \"external\"
[resolver]
servers = [\"10.64.99.53\"]
bind = \"10.64.99.2\"
";

    fn made(template: &str) -> Result<Table, String> {
        let workload = "service-a".parse().expect("an id");
        let instance = Instance { workload, uid: 1002, gid: 1002, socket: "/run/own/service-a/agent.sock".into() };
        let facts = Facts {
            instance: &instance,
            ports: Ports { host: 15_100, guest: 15_101 },
            address: Some(Ipv4Addr::new(10, 64, 99, 130)),
            own: Path::new("/run/own/service-a/own"),
            guest_root: Path::new("/run/guests"),
            runs_as: Some((1002, 1002)),
            has_credentials: true,
        };
        of_instance(template, &facts).map(|text| text.parse::<Table>().expect("TOML"))
    }

    #[test]
    fn an_instance_has_what_the_template_says_and_nothing_that_another_one_has() {
        let table = made(TEMPLATE).expect("a configuration");
        let expected: Table = "
node = {id = \"node-1\", dedicated = \"service-a\", instance = \"service-a\", slot = 0, run_dir = \"/run/own/service-a/own/run\", uid = 1002, gid = 1002}
endpoints = {control = \"/run/own/service-a/agent.sock\", novalet_uid = AGENT}
policy = {bundle = \"/etc/nova/service-a.tar.gz\", keys = \"/etc/nova/keys.json\", store = \"/run/own/service-a/own/store\"}
identity = {source = \"spire\", trust_domain = \"prod.example\", socket = \"/run/own/service-a/agent.sock\", agent_uid = AGENT}
credentials = {vault = \"unix:///run/own/service-a/agent.sock\", vault_uid = AGENT}
routes = {mode = \"external\"}
resolver = {servers = [\"10.64.99.53\"], bind = \"10.64.99.130\"}
guests = {root = \"/run/guests\", host_port = 15100, guest_port = 15101}
audit = {file = \"/run/own/service-a/own/audit.jsonl\"}
admin = {socket = \"/run/own/service-a/own/admin.sock\"}
"
        .replace("AGENT", &nix::unistd::geteuid().to_string())
        .parse()
        .expect("TOML");
        assert_eq!(table, expected);
    }

    #[test]
    fn a_template_that_is_none_is_told_as_such() {
        assert!(made("[node").is_err());
        assert!(made("node = 1").expect_err("no section").contains("[node]"));
    }
}
