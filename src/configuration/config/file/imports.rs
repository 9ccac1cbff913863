//! Parses an account's imports.
//!
//! *Control path.* No I/O. Other accounts may be defined later in the file, so their names are left
//! for `crossings` to resolve.

use super::{Field, Positioned, Reader};
use crate::config::language::{Map, Position};
use crate::model::ImportKind;

/// An import as written in the file, with an unresolved account name.
#[derive(Debug)]
pub(super) struct UnresolvedImport {
    pub(super) position: Position,
    /// The exporting account.
    pub(super) from: String,
    pub(super) subject: String,
    /// The subject prefix of a stream import. If set, `to` in `kind` is `None`.
    pub(super) prefix: Option<String>,
    pub(super) kind: ImportKind,
    pub(super) allow_trace: bool,
}

/// Reads a list of imports.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<UnresolvedImport> {
    let maps = reader.maps(field.list(), "an import");
    maps.into_iter()
        .filter_map(|Positioned { position, value }| read_import(reader, position, value))
        .collect()
}

/// The exporting account and the subject in it.
struct Origin<'a> {
    account: &'a str,
    subject: &'a str,
}

fn read_import<'a>(
    reader: &mut Reader<'a>,
    position: Position,
    map: &'a Map,
) -> Option<UnresolvedImport> {
    let mut stream = None;
    let mut service = None;
    let mut prefix = None;
    let mut to = None;
    let mut share = false;
    let mut trace = None;
    for child in reader.fields("import", map) {
        match child.name() {
            "stream" => stream = Some(origin(reader, &child)),
            "service" => service = Some(origin(reader, &child)),
            // As in nats-server, an empty string means unset.
            "prefix" if child.text().is_empty() => prefix = None,
            "prefix" => prefix = Some(positioned_text(&child)),
            "to" if child.text().is_empty() => to = None,
            "to" => to = Some(positioned_text(&child)),
            "share" => share = child.boolean(),
            "allow_trace" => trace = Some((child.position(), child.boolean())),
            _ => child.unreachable_type(),
        }
    }

    if stream.is_none()
        && service.is_some()
        && let Some(prefix) = prefix.take()
    {
        reader.warn_no_effect(
            prefix.position,
            "prefix",
            "a service import has 'to' instead",
        );
    }

    let error = match (&stream, &service, &prefix, &to, trace) {
        (None, None, ..) => Some((position, "an import needs a stream or a service")),
        (Some(_), Some(_), ..) => Some((position, "Detected service but already saw a stream")),
        (Some(_), _, Some(_), Some(to), _) => Some((
            to.position,
            "Stream import can not have a 'prefix' and a 'to' property",
        )),
        (None, .., Some((position, _))) => {
            Some((position, "Detected allow_trace directive on a non-stream"))
        }
        _ => None,
    };
    if let Some((position, reason)) = error {
        reader.error(position, reason);
        return None;
    }

    let to = to.map(|to| to.value.to_owned());
    let is_stream = stream.is_some();
    // The inner `None` is an invalid origin, which has already been reported.
    let origin = stream.or(service)??;
    Some(UnresolvedImport {
        position,
        from: origin.account.to_owned(),
        subject: origin.subject.to_owned(),
        prefix: prefix.map(|prefix| prefix.value.to_owned()),
        kind: if is_stream {
            ImportKind::Stream { to }
        } else {
            ImportKind::Service { to, share }
        },
        allow_trace: trace.is_some_and(|(_, on)| on),
    })
}

fn positioned_text<'a>(field: &Field<'a>) -> Positioned<&'a str> {
    Positioned {
        position: field.position(),
        value: field.text(),
    }
}

fn origin<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Origin<'a>> {
    let mut account = "";
    let mut subject = "";
    for child in reader.fields("origin", field.map()) {
        match child.name() {
            "account" => account = child.text(),
            "subject" => subject = child.text(),
            _ => child.unreachable_type(),
        }
    }
    if account.is_empty() || subject.is_empty() {
        reader.error(field.position(), "Expect an account name and a subject");
        return None;
    }
    Some(Origin { account, subject })
}
