//! Validation, authorization and rewriting of an inbound request.

use std::rc::Rc;

use http::uri::Scheme;
use http::{Request, Response, Version, header, request};
use nova_model::host::Authority;

use super::Connection;
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::{InboundBody, RequestBody, ResponseBody};
use crate::conn::canonical_path;
use crate::conn::reply::{ErrorFormat, error_response};
use crate::credentials::BodyAction;
use crate::dial::UpstreamProtocol;
use crate::protocol::headers;
use crate::protocol::headers::join_cookies;
use crate::proxy::copy::ForwardRequest;
use crate::proxy::serve::{
    CallState, ParsedAuthority, PreparedRequest, body_rules, check_fields, is_websocket_upgrade, method_override,
    request_input, rewrite_target,
};
use crate::reason::Reason;

impl Connection<'_> {
    /// Validates and authorizes a request, then rebuilds it from the authorized values so that the app receives exactly
    /// the request that the policy evaluated.
    ///
    /// On denial, returns the response to send to the client.
    pub(super) fn prepare_request(
        &self,
        request: Request<InboundBody>,
        call: &CallState,
    ) -> Result<PreparedRequest, Box<Response<ResponseBody>>> {
        let mut record = self.open_record();
        let format = ErrorFormat::from_headers(request.headers());
        let has_expect = request.headers().contains_key(header::EXPECT);
        match self.authorize(request, call, &mut record) {
            Ok((permit, forward)) => Ok(PreparedRequest {
                permit,
                forward,
                body: BodyAction::Pass,
                record,
                error_format: format,
                expects_continue: has_expect,
                summary: None,
            }),
            Err(reason) => {
                record.deny(reason);
                Err(Box::new(error_response(&mut record, reason, None, format)))
            }
        }
    }

    fn authorize(
        &self,
        request: Request<InboundBody>,
        call: &CallState,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest), Reason> {
        let (mut head, body) = request.into_parts();
        record.set_request(head.method.as_str(), "");
        check_fields(&head, &body, &self.bounds.request_head, record)?;
        let authority = match self.request_authority(&head, record) {
            Ok(authority) => authority,
            Err(reason) => {
                let (name, number) = self.local_port();
                record.set_dest(name, number);
                return Err(reason);
            }
        };
        // Record the host from the request, but the port that the connection arrived on.
        record.set_dest(authority.authority.host().as_str(), self.local_port().1);
        let path = canonical_path(&head.method, &head.uri, record)?;
        record.set_request(head.method.as_str(), path.path());
        let is_upgrade = self.protocol == UpstreamProtocol::Http1 && is_websocket_upgrade(&head);
        let method_override = method_override(&head, record)?;
        headers::strip_request_headers_except(&mut head.headers, self.origin.trusted_headers());
        let input = request_input(self.connect_permit.input(), &head, method_override, &path, is_upgrade);
        if is_upgrade {
            headers::set_websocket(&mut head.headers);
        }
        let permit = self.bearer.decide(self.ingress, &mut head.headers, input, record)?;
        call.set_permit(&permit);
        self.served.set(true);
        if let Some(identity) = &self.xfcc {
            head.headers.insert(headers::XFCC, identity.clone());
        }
        self.origin.apply(&mut head.headers);
        join_cookies(&mut head.headers);
        rewrite_target(&mut head, authority.canonical.clone(), &path)?;
        let rules = body_rules(&self.bounds, &body, self.protocol);
        let (body, meter) = RequestBody::new(body);
        let body = body.with_rules(rules);
        let request = Request::from_parts(head, body);
        let forward = ForwardRequest {
            request,
            meter,
            pool: Rc::clone(&self.pool),
            quota: Rc::clone(&self.quota),
            in_flight: call.in_flight(),
            secret: None,
        };
        Ok((permit, forward))
    }

    /// Returns the request's authority, from the request target or the `Host` header.
    ///
    /// If both are present they must agree. An HTTP/1.0 request may have neither, as is common for load balancer health
    /// checks, and then defaults to the workload ID.
    fn request_authority(&self, head: &request::Parts, record: &mut Record) -> Result<Rc<ParsedAuthority>, Reason> {
        let uri = &head.uri;
        let target = uri.authority().map(|target| target.as_str());
        let host = head.headers.get(header::HOST);
        let from_host = match (host, target) {
            (Some(host), _) => self.authority_cache.get_or_parse(host.as_bytes())?,
            (None, Some(target)) => return self.authority_cache.get_or_parse(target.as_bytes()),
            (None, None) if head.version == Version::HTTP_10 => {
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
        record.set_detail("authority_mismatch");
        Err(Reason::BadDestination)
    }

    /// Returns the name and number of the port that accepted the connection.
    pub(super) fn local_port(&self) -> (&str, u16) {
        let name = self.connect_permit.input().port().unwrap_or_default();
        let number = self.spec.workload.port(name).map(|port| port.port);
        (name, number.unwrap_or_default())
    }
}
