//! Default vsock ports and the hybrid vsock handshake of the guest link.
//!
//! Guest ports are configurable. The supervisor never connects to a guest port below [`MIN_GUEST_PORT`], because ports
//! 1024 to 1027 control kata-agent.

/// Host port of the supervisor in slot 0. The supervisor in slot 1 uses the next port.
pub const HOST_PORT: u32 = 15001;
/// Host port of the syscall supervisor.
pub const SYSCALL_PORT: u32 = 15010;
/// Guest port on which a Kata VM sends its current interception CAs, and then each change, in the format of
/// [`crate::trust`]. The host sends no acknowledgements.
pub const TRUST_EXPORT_PORT: u32 = 15076;
/// Guest port of the container's [console](crate::container).
pub const CONSOLE_PORT: u32 = 15077;
/// Guest port on which the node agent requests shutdown of the app.
pub const STOP_PORT: u32 = 15078;
/// Guest port on which the node agent pushes the guest's configuration.
pub const CONFIG_PORT: u32 = 15079;
/// Guest port of the relay.
pub const GUEST_PORT: u32 = 15080;
/// Lowest guest port that the supervisor may dial.
pub const MIN_GUEST_PORT: u32 = 15000;
/// Maximum length of a hybrid vsock handshake line in bytes, including the line feed. Cloud Hypervisor and Firecracker
/// use 32.
pub const MAX_HYBRID_LINE_LEN: usize = 32;
/// The line that nova-init prints to the microVM console once the relay is listening. The node agent waits for it.
pub const RELAY_READY: &str = "nova-init: relay ready";
/// The directory of a direct link in which supervisors listen. Each socket is named after its port.
pub const HOST_SOCKET_DIR: &str = "host";
/// The directory of a direct link in which the guest listens. It is the only one that the guest can write to.
pub const GUEST_SOCKET_DIR: &str = "guest";

/// Returns the request line that asks a hybrid vsock muxer to connect to guest port `port`.
pub fn hybrid_connect(port: u32) -> String {
    format!("CONNECT {port}\n")
}

/// Parses the port from a hybrid vsock request line (without its line feed). Case-insensitive, because muxers differ.
pub fn parse_hybrid_connect(line: &[u8]) -> Option<u32> {
    let text = std::str::from_utf8(line).ok()?;
    let (command, port) = text.split_once(' ')?;
    if !command.eq_ignore_ascii_case("connect") || !port.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    port.parse().ok()
}

/// Returns `true` if a muxer's response line (without its line feed) is `OK <number>`, which accepts the connection.
pub fn parse_hybrid_ok(line: &[u8]) -> bool {
    line.strip_prefix(b"OK ")
        .is_some_and(|rest| !rest.is_empty() && rest.len() <= 10 && rest.iter().all(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_connect_lines_strictly() {
        let line = hybrid_connect(15080);
        assert_eq!(parse_hybrid_connect(line.trim_end().as_bytes()), Some(15080));
        assert_eq!(parse_hybrid_connect(b"connect 1"), Some(1));

        for bad in
            [&b"CONNECT"[..], b"CONNECT ", b"CONNECT -1", b"CONNECT +1", b"CONNECT 1 2", b"OK 1", b"CONNECT 4294967296"]
        {
            assert_eq!(parse_hybrid_connect(bad), None, "{:?}", String::from_utf8_lossy(bad));
        }
    }

    #[test]
    fn requires_number_in_ok_line() {
        assert!(parse_hybrid_ok(b"OK 1073741824"));
        for bad in [&b"OK"[..], b"OK ", b"OK x", b"ok 1", b"OK 12345678901"] {
            assert!(!parse_hybrid_ok(bad));
        }
    }
}
