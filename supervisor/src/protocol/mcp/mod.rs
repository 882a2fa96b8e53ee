//! Parses the requests of the Model Context Protocol's Streamable HTTP transport.
//!
//! The body is forwarded unchanged, so anything that a server could read as another method or tool is rejected.
//! Arguments are checked only for JSON syntax.

mod envelope;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, header};
use nova_audit::DetailCode;
use nova_engine::input::McpMessage;
use nova_engine::method_guard::NormalizedName;
use serde_json::{Value, json};

use self::envelope::Envelope;
use super::message::Headers;

/// The only `Content-Type` of a forwarded message.
pub(crate) const CONTENT_TYPE: &str = "application/json";
/// JSON-RPC's error code for an invalid request.
pub(crate) const INVALID_REQUEST: i32 = -32600;
/// The error code of a denial, from the range that JSON-RPC leaves to implementations.
pub(crate) const DENIED: i32 = -32010;

/// A valid request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct McpRequest {
    /// The policy input.
    pub message: McpMessage,
    /// The JSON-RPC ID, or `Null` if the client expects no JSON-RPC response.
    pub id: Value,
}

/// The reason why a request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum McpError {
    #[error("an MCP request is a POST, or a GET, HEAD, OPTIONS or DELETE without a body")]
    HttpMethod,
    #[error("an MCP message needs Content-Type: application/json, in UTF-8 and without Content-Encoding")]
    Encoding,
    #[error("the body is not valid JSON in UTF-8")]
    Syntax,
    #[error("the body must be one JSON-RPC 2.0 message, not a batch, without repeated, ambiguous or unknown keys")]
    Envelope,
    #[error("the MCP method or tool name is missing or invalid")]
    Name,
    #[error("Mcp-Method or Mcp-Name differs from the body")]
    HeaderMismatch,
}

impl McpError {
    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::HttpMethod => DetailCode::McpHttpMethod,
            Self::Encoding => DetailCode::McpEncoding,
            Self::Syntax => DetailCode::McpSyntax,
            Self::Envelope => DetailCode::McpEnvelope,
            Self::Name => DetailCode::McpName,
            Self::HeaderMismatch => DetailCode::McpHeaderMismatch,
        }
    }
}

/// Parses a complete request.
pub fn parse(method: &Method, headers: &impl Headers, body: &[u8]) -> Result<McpRequest, McpError> {
    let request = match *method {
        Method::POST => {
            check_encoding(headers)?;
            parse_body(body)?
        }
        Method::GET | Method::HEAD | Method::OPTIONS | Method::DELETE if body.is_empty() => {
            McpRequest { message: McpMessage::new(McpMessage::EMPTY), id: Value::Null }
        }
        _ => return Err(McpError::HttpMethod),
    };

    check_routing_headers(headers, &request.message)?;
    Ok(request)
}

/// Parses one JSON-RPC message.
pub fn parse_body(body: &[u8]) -> Result<McpRequest, McpError> {
    // serde_json does not validate the encoding of the strings that it skips.
    let text = str::from_utf8(body).map_err(|_| McpError::Syntax)?;
    let envelope: Envelope = serde_json::from_str(text)
        .map_err(|error| if error.is_data() { McpError::Envelope } else { McpError::Syntax })?;

    let Envelope::Call { id, method, name } = envelope else {
        return Ok(McpRequest { message: McpMessage::new(McpMessage::RESPONSE), id: Value::Null });
    };

    let method = method.as_str().filter(|method| McpMessage::is_valid_method(method)).ok_or(McpError::Name)?;
    if method != McpMessage::CALL_TOOL {
        return Ok(McpRequest { message: McpMessage::new(method), id });
    }

    let tool = name.as_str().filter(|tool| McpMessage::is_valid_tool(tool)).ok_or(McpError::Name)?;
    Ok(McpRequest { message: McpMessage::call(tool), id })
}

/// Encodes an error response. The text repeats the decision ID, because most clients show the model nothing else.
pub(crate) fn encode_error(id: &Value, code: i32, text: &str, decision_id: &str) -> String {
    let message = format!("{text} (decision id: {decision_id})");
    let error = json!({"code": code, "message": message, "data": {"decision_id": decision_id}});
    json!({"jsonrpc": "2.0", "id": id, "error": error}).to_string()
}

/// Express decodes a body in the declared charset, in which valid JSON can mean something else.
fn check_encoding(headers: &impl Headers) -> Result<(), McpError> {
    let is_plain = headers.has(header::CONTENT_TYPE)
        && values(headers, "content-type").all(is_utf8_json)
        && values(headers, "content-encoding").all(|value| value.eq_ignore_ascii_case(b"identity"));
    if is_plain { Ok(()) } else { Err(McpError::Encoding) }
}

fn is_utf8_json(content_type: &[u8]) -> bool {
    let text = String::from_utf8_lossy(content_type).to_ascii_lowercase();
    let mut parts = text.split(';').map(str::trim_ascii);
    parts.next() == Some(CONTENT_TYPE) && parts.all(|part| matches!(part, "" | "charset=utf-8" | "charset=\"utf-8\""))
}

/// Gateways may act on these headers without reading the body.
fn check_routing_headers(headers: &impl Headers, message: &McpMessage) -> Result<(), McpError> {
    let has_same_method = values(headers, "mcp-method").all(|value| value == message.method.as_bytes());
    let has_same_tool =
        message.tool.as_ref().is_none_or(|tool| values(headers, "mcp-name").all(|value| decodes_to(value, tool)));
    if has_same_method && has_same_tool { Ok(()) } else { Err(McpError::HeaderMismatch) }
}

/// Compares an `Mcp-Name`, which has the form `=?base64?...?=` unless the name is plain ASCII.
fn decodes_to(value: &[u8], name: &str) -> bool {
    match value.strip_prefix(b"=?base64?").and_then(|rest| rest.strip_suffix(b"?=")) {
        Some(encoded) => encoded == STANDARD.encode(name).as_bytes(),
        None => value == name.as_bytes(),
    }
}

/// Returns the values of a header in all spellings that CGI and WSGI merge.
fn values<'h>(headers: &'h impl Headers, wanted: &str) -> impl Iterator<Item = &'h [u8]> {
    let is_wanted = move |name| *NormalizedName::new(&String::from_utf8_lossy(name).to_ascii_lowercase()) == *wanted;
    headers.fields().filter(move |(name, _)| is_wanted(name)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests;
