//! Validation, authorization and rewriting of an inbound request.

use std::rc::Rc;

use http::uri::Scheme;
use http::{Version, header};
use nova_audit::{DetailCode, Reason};
use nova_engine::input::McpMessage;
use nova_model::host::Authority;

use super::Connection;
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::RequestTarget;
use crate::conn::body::{InboundBody, RequestBody};
use crate::conn::reply::{ErrorFormat, error_response};
use crate::credentials::BodyAction;
use crate::dial::{OutboundRequest, UpstreamProtocol};
use crate::protocol::headers;
use crate::protocol::message::{Headers, Message, RequestParts};
use crate::protocol::preamble::{CALL_ID, parse_call_id};
use crate::proxy::copy::ForwardRequest;
use crate::proxy::serve::{
    DeferredRequest, InboundRequest, ParsedAuthority, PrepareError, PreparedRequest, ProxySide, Unprepared,
    await_continue, body_rules, check_fields, forwards_expectation, is_grpc_call, is_websocket_upgrade, request_input,
    rewrite_target,
};

impl Connection<'_> {
    /// Validates and authorizes a request, then rebuilds it from the authorized values so that the app receives exactly
    /// the request that the policy evaluated.
    pub(super) fn prepare_request<R: OutboundRequest>(
        &self,
        head: R::Head,
        body: InboundBody,
    ) -> Result<PreparedRequest<R>, PrepareError<R::Head>> {
        let mut record = self.open_record();
        record.set_trace_id(head.headers());

        if self.is_supervisor() {
            record.mark_from_supervisor();
            record.set_call_id(head.headers().value_of(CALL_ID).map_or("", parse_call_id));
        }

        let error_format = ErrorFormat::from_headers(head.headers());
        let expects_continue = headers::expects_continue(head.headers());
        match self.authorize(Message { head, body }, None, &mut record) {
            Ok((permit, forward)) => {
                let body = BodyAction::Pass;
                Ok(PreparedRequest { permit, forward, body, record, error_format, expects_continue, summary: None })
            }
            Err(Unprepared::NeedsMessage(request)) => {
                Err(PrepareError::Deferred(DeferredRequest::new(request, record, expects_continue, None)))
            }
            Err(Unprepared::Denied(reason)) => {
                record.deny(reason);
                let response = error_response(&mut record, reason, None, error_format);
                Err(PrepareError::Denied(Box::new(response)))
            }
        }
    }

    pub(super) fn authorize<R: OutboundRequest>(
        &self,
        request: InboundRequest<R::Head>,
        message: Option<&McpMessage>,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest<R>), Unprepared<R::Head>> {
        let Message { mut head, body } = request;
        record.set_request(head.method().as_str(), "");
        record.measure_head(&head);
        check_fields(&head, &body, &self.limits.request_head, record)?;

        let addresses = self.ingress.dialer.endpoints().addresses();
        let trusted_headers = self.origin.trusted_headers(&addresses.load().pods, self.pod_address);
        headers::strip_connection_options(head.headers_mut(), &trusted_headers);
        let port_name = self.port.name.as_str();
        let port = self.port.port;
        let authority = self.request_authority(&head, record).inspect_err(|_| record.set_dest(port_name, port))?;

        // Record the host from the request, but the port that the connection arrived on.
        record.set_dest(authority.authority.host().as_str(), port);
        let target = RequestTarget::parse(&head, record)?;
        target.write_to(&head, record);

        let pool = self.select_pool(is_grpc_call(&head));
        let protocol = pool.protocol();
        let expects_continue = headers::expects_continue(head.headers());
        let is_upgrade = protocol == UpstreamProtocol::Http1 && is_websocket_upgrade(&head);
        headers::strip_request_headers_except(head.headers_mut(), &trusted_headers);
        let input = request_input(
            self.connect_permit.input(),
            &head,
            target.method_override,
            &target.path,
            is_upgrade,
            message,
        );

        if is_upgrade {
            headers::set_websocket(head.headers_mut());
        }

        let permit = match self.bearer.decide(self.ingress, head.headers(), input, record) {
            Ok(permit) => permit,
            Err(reason) => {
                target.explain(reason, head.uri(), record);
                return Err(Unprepared::new(reason, head, body));
            }
        };
        self.bearer.strip_token(head.headers_mut());
        self.served.set(true);

        if let Some(identity) = &self.xfcc {
            head.headers_mut().set(headers::XFCC, identity);
        }

        self.origin.apply(head.headers_mut());
        headers::join_cookies(head.headers_mut());
        let uri = target.to_forward(head.uri(), || permit.forwards_verbatim())?;
        rewrite_target(&mut head, &authority.canonical, uri);
        let rules = body_rules(&self.limits, &body, protocol);
        let pool = self.sessions.select(Rc::clone(pool), head.headers());

        // A response that declines the body ends the connection.
        let may_close = !is_upgrade && !pool.is_session();
        let awaits_continue = expects_continue && may_close && forwards_expectation(&body, protocol);
        let (mut body, meter) = RequestBody::new(body, rules);
        if awaits_continue {
            await_continue(&mut head, &mut body);
        }

        let request = R::from_message(Message { head, body });
        let quota = Rc::clone(&self.quota);
        Ok((permit, ForwardRequest { request, meter, pool, quota, secret: None, token: None }))
    }

    /// Returns the request's authority, from the request target or the `Host` header.
    ///
    /// If both are present they must agree. An HTTP/1.0 request may have neither, as is common for load balancer health
    /// checks, and then defaults to the workload ID.
    fn request_authority(&self, head: &impl RequestParts, record: &mut Record) -> Result<Rc<ParsedAuthority>, Reason> {
        let uri = head.uri();
        let target = uri.authority().map(|target| target.as_str());
        let host = head.headers().value_of(header::HOST);
        let from_host = match (host, target) {
            (Some(host), _) => self.authority_cache.get_or_parse(host)?,
            (None, Some(target)) => return self.authority_cache.get_or_parse(target.as_bytes()),
            (None, None) if head.version() == Version::HTTP_10 => {
                return self.authority_cache.get_or_parse(self.spec.workload.id.as_str().as_bytes());
            }
            (None, None) => return Err(Reason::BadDestination),
        };

        let Some(target) = target else { return Ok(from_host) };
        let target = Authority::parse(target).map_err(|_| Reason::BadDestination)?;

        let default_port = if uri.scheme() == Some(&Scheme::HTTP) { 80 } else { 443 };
        let is_same_port = target.port_or(default_port) == from_host.authority.port_or(default_port);
        if target.host() == from_host.authority.host() && is_same_port {
            return Ok(from_host);
        }

        record.set_detail(DetailCode::AuthorityMismatch);
        Err(Reason::BadDestination)
    }
}
