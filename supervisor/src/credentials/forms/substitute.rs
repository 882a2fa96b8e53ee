//! Substitutes placeholders in a request head at the declared injection points, and rejects them anywhere else.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use nova_engine::data::{BodyKind, CredentialForm, InjectionPoints};
use zeroize::Zeroizing;

use super::{BodyAction, MAX_HEAD_LEN, contains_placeholder, is_parameter, set_target};
use crate::credentials::error::InjectionError;
use crate::credentials::placeholder::{self, Replacement};
use crate::credentials::{Credential, encode};

/// A credential's value, and the places where it replaces its placeholder.
pub(super) struct Substitution<'a> {
    points: &'a InjectionPoints,
    replacement: Replacement<'a>,
    /// The value as it appears in a query.
    escaped: Zeroizing<Vec<u8>>,
}

impl<'a> Substitution<'a> {
    /// Fails unless `form` is a placeholder that the value fits.
    pub(super) fn new(credential: &'a Credential, form: &'a CredentialForm) -> Result<Self, InjectionError> {
        let CredentialForm::Placeholder(points) = form else { return Err(InjectionError::Form) };
        let value = credential.value.text().ok_or(InjectionError::Form)?;

        let replacement = Replacement { name: form.placeholder(credential.name()), value };
        let escaped = if points.parameter.is_empty() { Zeroizing::default() } else { encode::for_query(value) };
        Ok(Self { points, replacement, escaped })
    }

    fn for_header(&self, name: &HeaderName) -> Option<Replacement<'_>> {
        self.points.header.contains(name.as_str()).then_some(self.replacement)
    }

    fn for_parameter(&self, pair: &str) -> Option<Replacement<'_>> {
        let is_declared = self.points.parameter.iter().any(|parameter| is_parameter(pair, parameter));
        is_declared.then_some(Replacement { value: &self.escaped, ..self.replacement })
    }
}

/// Applies each of `substitutions` at its own injection points.
pub(super) fn substitute_head(head: &mut Parts, substitutions: &[Substitution<'_>]) -> Result<(), InjectionError> {
    let mut budget = GrowthBudget::for_head(head);
    let declared = substitutions.iter().flat_map(|substitution| &substitution.points.header);
    let header_names = declared.filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok());
    let header_values: Vec<_> = header_names.map(|name| (take_header(&mut head.headers, &name), name)).collect();

    let target = head.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
    let (path, query) = target.split_once('?').map_or((&*target, None), |(path, query)| (path, Some(query)));
    let SubstitutedQuery { untouched, substituted } = match query {
        Some(query) if query.contains(placeholder::PREFIX) => substitute_query(query, substitutions, &mut budget)?,
        _ => SubstitutedQuery { untouched: query.map(str::to_owned).into_iter().collect(), substituted: None },
    };

    if placeholder::find_in_headers(&head.headers).is_some()
        || [path].into_iter().chain(untouched.iter().map(String::as_str)).any(contains_placeholder)
    {
        return Err(InjectionError::Placeholder);
    }

    if let Some(query) = substituted {
        set_target(head, &[path, "?", &query])?;
    }

    for (values, header_name) in header_values {
        for value in values {
            let replacements: Vec<_> = substitutions.iter().filter_map(|it| it.for_header(&header_name)).collect();
            let value = substitute_header(&header_name, value, &replacements, &mut budget)?;
            head.headers.append(&header_name, value);
        }
    }

    Ok(())
}

fn take_header(headers: &mut HeaderMap, name: &HeaderName) -> Vec<HeaderValue> {
    let values = headers.get_all(name).iter().cloned().collect();
    headers.remove(name);
    values
}

fn substitute_header(
    header_name: &HeaderName,
    value: HeaderValue,
    replacements: &[Replacement<'_>],
    budget: &mut GrowthBudget,
) -> Result<HeaderValue, InjectionError> {
    if let Some(decoded) = placeholder::decode_basic(header_name, &value)
        && let Some(substituted) = budget.substitute(&decoded, replacements)?
    {
        // Account for base64 expanding the data by a third.
        budget.charge(substituted.len().saturating_sub(decoded.len()).div_ceil(3))?;
        return encode::secret_header(b"Basic ", Zeroizing::new(STANDARD.encode(&*substituted)).as_bytes());
    }

    let substituted = budget.substitute(value.as_bytes(), replacements)?;
    substituted.map_or(Ok(value), |substituted| encode::secret_header(b"", &substituted))
}

/// The number of bytes by which a head may still grow.
struct GrowthBudget(usize);

impl GrowthBudget {
    fn for_head(head: &Parts) -> Self {
        let headers_len: usize =
            head.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len()).sum();
        let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        Self(MAX_HEAD_LEN.saturating_sub(headers_len + target))
    }

    fn charge(&mut self, growth: usize) -> Result<(), InjectionError> {
        self.0 = self.0.checked_sub(growth).ok_or(InjectionError::HeadSize)?;
        Ok(())
    }

    /// Replaces placeholders in `text`, charging the growth to this budget.
    fn substitute(
        &mut self,
        text: &[u8],
        replacements: &[Replacement<'_>],
    ) -> Result<Option<Zeroizing<Vec<u8>>>, InjectionError> {
        if placeholder::has_foreign(text, replacements) {
            return Err(InjectionError::Placeholder);
        }
        let substituted =
            placeholder::substitute(text, replacements, text.len() + self.0).map_err(|_| InjectionError::HeadSize)?;
        self.charge(substituted.as_ref().map_or(0, |substituted| substituted.len().saturating_sub(text.len())))?;
        Ok(substituted)
    }
}

/// The untouched parameters of a query, and the rewritten query if any placeholder was replaced.
struct SubstitutedQuery {
    untouched: Vec<String>,
    substituted: Option<Zeroizing<String>>,
}

fn substitute_query(
    query: &str,
    substitutions: &[Substitution<'_>],
    budget: &mut GrowthBudget,
) -> Result<SubstitutedQuery, InjectionError> {
    let longest = substitutions.iter().map(|substitution| substitution.escaped.len()).max().unwrap_or(0);
    let mut untouched = Vec::new();
    let mut has_any = false;

    // Allocate the final size up front, so that no reallocation leaves a copy of the secret.
    let growth = query.matches(placeholder::PREFIX).count() * longest;
    let mut output = Zeroizing::new(String::with_capacity(query.len() + growth.min(budget.0)));
    for (index, pair) in query.split('&').enumerate() {
        if index > 0 {
            output.push('&');
        }

        let replacements: Vec<_> = substitutions.iter().filter_map(|it| it.for_parameter(pair)).collect();
        let substituted = budget.substitute(pair.as_bytes(), &replacements)?;

        match substituted.as_deref().map(|substituted| std::str::from_utf8(substituted)) {
            Some(Ok(substituted)) => {
                has_any = true;
                output.push_str(substituted);
            }
            Some(Err(_)) => return Err(InjectionError::Form),
            None => {
                untouched.push(pair.to_owned());
                output.push_str(pair);
            }
        }
    }

    Ok(SubstitutedQuery { untouched, substituted: has_any.then_some(output) })
}

/// Selects the body action. The body passes unchanged unless the credential declares its media type.
pub(super) fn body_action(headers: &HeaderMap, points: &InjectionPoints) -> Result<BodyAction, InjectionError> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| body_kind(value.to_str().ok()?));
    match kind.filter(|kind| points.body.contains(kind)) {
        None => Ok(BodyAction::Pass),
        Some(_) if headers.contains_key(header::CONTENT_ENCODING) => Err(InjectionError::BodyEncoding),
        Some(kind) => Ok(BodyAction::Substitute(kind)),
    }
}

fn body_kind(content_type: &str) -> Option<BodyKind> {
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match essence.as_str() {
        "application/json" => Some(BodyKind::Json),
        "application/x-www-form-urlencoded" => Some(BodyKind::Form),
        "text/plain" => Some(BodyKind::Text),
        other if other.starts_with("application/") && other.ends_with("+json") => Some(BodyKind::Json),
        _ => None,
    }
}
