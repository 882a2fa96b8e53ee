//! The `[sockets]` section.

use std::path::PathBuf;

use nova_daemon::config::Document;
use nova_proto::uds::ROOT;

use super::{SocketConfig, value};

pub(super) fn parse_sockets(document: &Document<'_>) -> Option<SocketConfig> {
    let mut section = document.optional_section("sockets");
    let root = section.optional_file("root").unwrap_or_else(|| PathBuf::from(ROOT));
    let broker = section.optional_file("broker").and_then(|path| section.check_socket_path("broker", path));
    let any_file_system = section.optional("any_file_system", value::flag).unwrap_or(false);
    if any_file_system && section.has("broker") {
        section.reject("any_file_system", "has no effect with broker, which does its own check", "remove it");
    }
    let is_present = section.is_present();
    section.finish();
    is_present.then_some(SocketConfig { root, broker, any_file_system })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn read(text: &str) -> Result<Option<SocketConfig>, String> {
        let document = Document::new(text, Path::new("/etc/nova/supervisor.toml"));
        let sockets = parse_sockets(&document);
        document.finish().map(|()| sockets).map_err(|report| report.to_string())
    }

    #[test]
    fn parses_sockets_section() {
        assert_eq!(read(""), Ok(None));
        let default = SocketConfig { root: ROOT.into(), broker: None, any_file_system: false };
        assert_eq!(read("[sockets]\n"), Ok(Some(default)));
        let broker = read("[sockets]\nbroker = \"/run/nova/broker.sock\"\n").unwrap().unwrap();
        assert_eq!(broker.broker.as_deref(), Some(Path::new("/run/nova/broker.sock")));
        let both = read("[sockets]\nbroker = \"/run/b.sock\"\nany_file_system = true\n").unwrap_err();
        assert!(both.contains("sockets.any_file_system"), "{both}");
    }
}
