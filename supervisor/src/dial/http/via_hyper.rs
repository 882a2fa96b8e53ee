//! Sends a request through hyper or h2.

use std::pin::pin;

use http::{Method, Request, request, response};
use hyper::body::Body;
use nova_audit::{DetailCode, Reason};
use nova_framing::{RejectReason, check_response};

use super::unread_body::BodyCheck;
use super::{
    Attempt, HttpUpstream, OutboundRequest, SendError, SendResult, UpstreamKind, UpstreamResponse, rejection_reason,
};
use crate::cause::log_cause;
use crate::conn::body::{RequestBody, UpstreamBody, is_out_of_memory};
use crate::dial::http1::Http1Connection;
use crate::dial::http2::{Http2SendError, InterimHandler, send_request};
use crate::dial::multiplexed::Http2Connection;
use crate::dial::retry_copy::{ExchangeFailureKind, RetryCopy};
use crate::dial::version;
use crate::protocol::message::{Headers, Message};
use crate::tls::is_certificate_rejection;

/// A request on hyper's path, for either HTTP version.
pub(crate) type HyperRequest = Box<Request<RequestBody>>;

impl OutboundRequest for HyperRequest {
    type Head = request::Parts;
    type ResponseHead = response::Parts;

    fn from_message(message: Message<Self::Head, RequestBody>) -> Self {
        Box::new(Request::from_parts(message.head, message.body))
    }

    fn into_message(self) -> Message<Self::Head, RequestBody> {
        let (head, body) = self.into_parts();
        Message { head, body }
    }

    fn method(&self) -> &Method {
        Request::method(self)
    }

    fn headers_mut(&mut self) -> &mut impl Headers {
        Request::headers_mut(self)
    }

    fn body(&self) -> &RequestBody {
        Request::body(self)
    }

    async fn send_on(
        mut self,
        upstream: &mut HttpUpstream,
        attempt: &Attempt<'_, impl InterimHandler>,
        copy: &mut Option<RetryCopy<Self::Head>>,
    ) -> SendResult<Self> {
        match &mut upstream.kind {
            UpstreamKind::Http1 { connection, .. } => send_http1(connection, self, attempt, copy).await,
            UpstreamKind::Http2 { connection, .. } => {
                *copy = Some(RetryCopy::from_request(&mut self));
                send_http2(connection, self, attempt, copy).await
            }
        }
    }
}

async fn send_http1(
    connection: &mut Http1Connection,
    mut request: HyperRequest,
    attempt: &Attempt<'_, impl InterimHandler>,
    copy: &mut Option<RetryCopy<request::Parts>>,
) -> SendResult<HyperRequest> {
    version::to_http1(&mut request).map_err(|reason| SendError::Failed(reason, None))?;

    let mut body = std::mem::take(request.body_mut());
    let check = BodyCheck::start(connection, request.headers_mut(), &mut body).await?;
    *request.body_mut() = body;

    let may_retry = attempt.may_retry(connection, request.method()) || check.may_retry();
    let Some(sender) = connection.hyper().await else { return Err(SendError::Unsent(request)) };
    if may_retry {
        *copy = Some(RetryCopy::from_request(&mut request));
    }

    check.watch(request.body_mut());

    let has_body = !request.body().is_end_stream();
    let on_interim = attempt.on_interim.clone();
    hyper::ext::on_informational(&mut request, move |response| on_interim(response.status(), response.headers()));

    let response = attempt.timeout.run(pin!(sender.try_send_request(*request))).await;
    let mut error = match response {
        Some(Ok(response)) => {
            let upload = if has_body { connection.unsent_upload(&response) } else { None };
            return Ok(UpstreamResponse::new(response.map(UpstreamBody::Http1), upload));
        }
        Some(Err(error)) => error,
        None => return Err(SendError::Failed(Reason::UpstreamTimeout, None)),
    };

    log_cause!(error.error(), "upstream HTTP/1 request failed");
    match error.take_message() {
        Some(request) => Err(SendError::Unsent(Box::new(request))),
        None => {
            Err(check.failure(copy).unwrap_or_else(|| attempt.http1_failure(connection, error.error(), copy.take())))
        }
    }
}

/// Sends `request` on a stream of `connection`. `copy` must hold it, in the form in which it would be retried.
pub(super) async fn send_http2<R: OutboundRequest>(
    connection: &Http2Connection,
    mut request: HyperRequest,
    attempt: &Attempt<'_, impl InterimHandler>,
    copy: &mut Option<RetryCopy<R::Head>>,
) -> SendResult<R> {
    version::to_http2(&mut request, connection.scheme()).map_err(|reason| SendError::Failed(reason, None))?;
    let response = pin!(send_request(connection.sender(), connection.streams(), request, attempt.on_interim));
    let response = attempt.timeout.run(response).await;
    if response.is_some() {
        connection.on_response();
    }

    match response {
        // The validator sees only HTTP/1.
        Some(Ok((response, upload))) => match check_response(response.headers(), attempt.limits) {
            Ok(()) => Ok(UpstreamResponse::new(response, upload)),
            Err(rejection) => Err(SendError::Failed(Reason::UpstreamMalformed, Some(rejection.detail()))),
        },
        Some(Err(Http2SendError::Unsent)) => match copy.take().and_then(RetryCopy::into_message) {
            Some(request) => Err(SendError::Unsent(R::from_message(request))),
            None => Err(SendError::Failed(Reason::UpstreamClosed, None)),
        },
        Some(Err(Http2SendError::Failed(error))) => {
            log_cause!(&error, "upstream HTTP/2 request failed");
            if is_out_of_memory(&error) {
                return Err(SendError::Failed(Reason::LimitMemory, None));
            }
            if error.get_io().is_some_and(is_certificate_rejection) {
                return Err(SendError::Failed(Reason::UpstreamIdentity, Some(DetailCode::RefusedByPeer)));
            }
            Err(ExchangeFailureKind::from_h2(&error).into_send_failure(copy.take(), attempt.was_idle))
        }
        Some(Err(Http2SendError::UnexpectedUpgrade)) => {
            let (reason, detail) = rejection_reason(RejectReason::UnsolicitedUpgrade);
            Err(SendError::Failed(reason, detail))
        }
        None => Err(SendError::Failed(Reason::UpstreamTimeout, None)),
    }
}
