//! Parses an account's exports.
//!
//! *Control path.* No I/O. Other accounts may be defined later in the file, so their names are left
//! for `crossings` to resolve.

use super::accounts::percent;
use super::{Field, Positioned, Reader, subjects};
use crate::config::duration::parse_duration_with_unit;
use crate::config::language::{Map, Position, Value};
use crate::config::quote_value;
use crate::model::{ExportKind, RESPONSE_THRESHOLD, ResponseKind, Sampling, ServiceLatency};
use std::time::Duration;

/// An export as written in the file, with unresolved account names.
#[derive(Debug)]
pub(super) struct UnresolvedExport {
    pub(super) position: Position,
    pub(super) subject: String,
    /// The accounts that may import it. `None` means all accounts.
    pub(super) accounts: Option<Vec<Positioned<String>>>,
    pub(super) account_token_position: usize,
    pub(super) kind: ExportKind,
    pub(super) allow_trace: bool,
}

/// Reads a list of exports.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<UnresolvedExport> {
    let maps = reader.maps(field.list(), "an export");
    maps.into_iter()
        .filter_map(|Positioned { position, value }| read_export(reader, position, value))
        .collect()
}

/// The fields of an export, collected before its kind is known.
#[derive(Default)]
struct ExportFields<'a> {
    stream: Option<&'a str>,
    service: Option<&'a str>,
    accounts: Option<Vec<Positioned<String>>>,
    account_token_position: usize,
    responses: Option<ResponseKind>,
    threshold: Option<Duration>,
    latency: Option<ServiceLatency>,
    allow_trace: bool,
    /// The name and position of a field that is valid only for services.
    service_only_field: Option<(&'static str, Position)>,
}

fn read_export<'a>(
    reader: &mut Reader<'a>,
    position: Position,
    map: &'a Map,
) -> Option<UnresolvedExport> {
    let mut fields = ExportFields::default();
    for child in reader.fields("export", map) {
        match child.name() {
            "stream" => fields.stream = Some(child.text()),
            "service" => fields.service = Some(child.text()),
            "accounts" => fields.accounts = Some(accounts(reader, &child)),
            "account_token_position" => {
                fields.account_token_position = token_position(reader, &child);
            }
            "response_type" => fields.responses = responses(reader, &child),
            "response_threshold" => fields.threshold = threshold(reader, &child),
            "latency" => fields.latency = latency(reader, &child),
            "allow_trace" => fields.allow_trace = child.boolean(),
            _ => child.unreachable_type(),
        }

        match child.name() {
            "response_type" | "response_threshold" => {
                fields.service_only_field = Some(("response", child.position()));
            }
            "latency" => fields.service_only_field = Some(("latency", child.position())),
            "allow_trace" => fields.service_only_field = Some(("allow_trace", child.position())),
            _ => {}
        }
    }

    let (subject, kind) = match kind(&fields) {
        Ok(found) => found,
        Err((error_position, reason)) => {
            reader.error(error_position.unwrap_or(position), reason);
            return None;
        }
    };
    if !subjects::is_pattern(subject) {
        let reason = format!("subject {} is not a valid subject", quote_value(subject));
        reader.error(position, reason);
        return None;
    }

    Some(UnresolvedExport {
        position,
        subject: subject.to_owned(),
        accounts: fields.accounts,
        account_token_position: fields.account_token_position,
        kind,
        allow_trace: fields.allow_trace,
    })
}

/// Determines the subject and the kind of the export. An error has a position only if one field is
/// at fault.
fn kind<'a>(
    fields: &ExportFields<'a>,
) -> Result<(&'a str, ExportKind), (Option<Position>, String)> {
    match (fields.stream, fields.service) {
        (None, None) => Err((None, "an export needs a stream or a service".to_owned())),
        (Some(_), Some(service)) => {
            let service = quote_value(service);
            let reason = format!("Detected service {service} but already saw a stream");
            Err((None, reason))
        }
        (Some(stream), None) => match fields.service_only_field {
            Some((field_name, position)) => {
                let reason = format!("Detected {field_name} directive on non-service");
                Err((Some(position), reason))
            }
            None => Ok((stream, ExportKind::Stream)),
        },
        (None, Some(service)) => Ok((
            service,
            ExportKind::Service {
                responses: fields.responses.unwrap_or_default(),
                response_threshold: fields.threshold.unwrap_or(RESPONSE_THRESHOLD),
                latency: fields.latency.clone(),
            },
        )),
    }
}

fn accounts<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Positioned<String>> {
    let texts = reader.texts(field);
    if texts.is_empty() {
        let reason = format!(
            "{} is empty, which allows every account: omit it if that is intended",
            field.key
        );
        reader.error(field.position(), reason);
    }
    let owned = |Positioned { position, value }: Positioned<&str>| Positioned {
        position,
        value: value.to_owned(),
    };
    texts.into_iter().map(owned).collect()
}

fn token_position<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> usize {
    let Value::Integer(number) = field.value() else {
        field.unreachable_type()
    };
    usize::try_from(*number).unwrap_or_else(|_| {
        let reason = format!(
            "invalid value {number} for {}: must not be negative",
            field.key
        );
        reader.error(field.position(), reason);
        0
    })
}

fn responses<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<ResponseKind> {
    let text = field.text();
    let matched = RESPONSE_KINDS
        .iter()
        .find(|(name, _)| text.eq_ignore_ascii_case(name));
    if matched.is_none() {
        let reason = format!(
            "Unknown response type: {}; expected singleton, stream or chunked",
            quote_value(text)
        );
        reader.error(field.position(), reason);
    }
    matched.map(|(_, responses)| *responses)
}

/// Reads the response threshold. Zero selects the default and yields `None`.
fn threshold<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let text = field.text();
    let duration = parse_duration_with_unit(text);
    if duration.is_none() {
        let reason = format!(
            "Expected response threshold to be a parseable time duration, got {}",
            quote_value(text)
        );
        reader.error(field.position(), reason);
    }
    duration.filter(|duration| !duration.is_zero())
}

fn latency<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<ServiceLatency> {
    let default_sampling = Sampling::Percent(100);
    let mut latency = ServiceLatency {
        sampling: default_sampling,
        subject: String::new(),
    };
    match field.value() {
        Value::Text(subject) => latency.subject = (**subject).to_owned(),
        _ => {
            for child in reader.fields("latency", field.map()) {
                match child.name() {
                    "sampling" => {
                        latency.sampling = sampling(reader, &child).unwrap_or(default_sampling)
                    }
                    "subject" => latency.subject = child.text().to_owned(),
                    _ => child.unreachable_type(),
                }
            }
            if latency.subject.is_empty() {
                reader.error(field.position(), "Latency subject required, but missing");
                return None;
            }
        }
    }
    Some(latency)
}

fn sampling<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Sampling> {
    match field.value() {
        Value::Text(text) if text.trim().eq_ignore_ascii_case("headers") => Some(Sampling::Headers),
        _ => percent(reader, field).map(Sampling::Percent),
    }
}

const RESPONSE_KINDS: &[(&str, ResponseKind)] = &[
    ("singleton", ResponseKind::Singleton),
    ("single", ResponseKind::Singleton),
    ("stream", ResponseKind::Stream),
    ("chunked", ResponseKind::Chunked),
    ("chunk", ResponseKind::Chunked),
];
