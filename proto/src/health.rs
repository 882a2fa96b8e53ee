//! Decodes responses of the standard gRPC health check, `grpc.health.v1.Health/Check`.

use prost::Message;

/// `ServingStatus.SERVING`.
const SERVING: i32 = 1;

#[derive(Clone, PartialEq, Eq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Returns `true` if `message` is an encoded `HealthCheckResponse` with status `SERVING`.
pub fn is_serving(message: &[u8]) -> bool {
    HealthCheckResponse::decode(message).is_ok_and(|response| response.status == SERVING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_serving_status() {
        assert!(is_serving(&[8, 1]));
        // Unknown trailing fields are ignored.
        assert!(is_serving(&[8, 1, 18, 1, b'x']));
        for other in [&[][..], &[8, 0], &[8, 2], &[8, 3], &[8, 0x81, 0x80, 1], &[8], &[10, 1, 1], b"SERVING"] {
            assert!(!is_serving(other), "{other:?}");
        }
    }
}
