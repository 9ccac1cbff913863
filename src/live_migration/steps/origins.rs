//! Cut-over support for mirrors and sources: finds their *origins* (the streams that they copy
//! from), and the *position* of each source (the last origin sequence that it has copied).
//!
//! Origins are finished first. A work queue removes the messages that a source has consumed, so
//! reading the source before its origin could lose a message from both copies.
//!
//! A mirror or source on the old side cannot be stopped reversibly. It therefore keeps consuming
//! from an origin that is not migrated, and no cut-over starts while that would remove the origin's
//! messages.
//!
//! Invariant: positions are never guessed. A source with an unknown position blocks the cut-over.

use super::migration::Migration;
use crate::client::{SourceInfo, StreamInfo, parse_response};
use crate::copy::{Provenance, configs};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_api::config::{External, Retention, StreamSource};

/// An origin's name, and its API prefix if it is external.
pub(super) type OriginId = (String, Option<String>);

/// The ends of the origins that take no more messages.
pub(super) type OriginEnds = BTreeMap<OriginId, OriginEnd>;

#[derive(Clone, Copy)]
pub(super) struct OriginEnd {
    pub(super) last_seq: u64,
    /// How long `last_seq` had been known when the stream's info was requested.
    pub(super) known_for: Duration,
}

/// After this much silence, a source has stored everything that it received.
const QUIET_PERIOD: Duration = Duration::from_millis(100);

pub(super) fn origin_id(name: &str, external: &Option<External>) -> OriginId {
    (
        name.to_owned(),
        external.as_ref().map(|external| external.api.clone()),
    )
}

/// Fetches the origin's current info. `None` if it is unreachable, or its account does not export
/// it.
pub(super) async fn fetch_origin(
    migration: &Migration,
    origin: &StreamSource,
) -> Option<StreamInfo> {
    let old = &migration.sides.old;
    let request = format!("STREAM.INFO.{}", origin.name);
    let subject = match &origin.external {
        Some(_) => origin.api_subject(&request),
        None => old.api_subject(&request),
    };

    let reply = old.connection().await.ok()?.request(&subject, b"", b"");
    let response = reply.payload_within(Duration::from_secs(2)).await;
    response.and_then(|payload| parse_response(&payload)).ok()
}

/// Whether this run migrates `stream` in any of its accounts.
pub(super) fn is_moving(migration: &Migration, stream: &StreamInfo) -> bool {
    let key = (stream.name().to_owned(), configs::created(stream));
    migration.moving_streams.borrow().contains(&key)
}

/// Finds a reachable, unmigrated origin of `stream` that removes the messages that `stream`
/// consumes.
pub(super) async fn drained_origin<'a>(
    migration: &Migration,
    stream: &'a StreamInfo,
) -> Option<&'a str> {
    let config = &stream.config.parsed;
    if config.sealed {
        return None;
    }

    for origin in config.origins() {
        let is_selected = origin.external.is_none() && migration.selection.selects(&origin.name);
        if !is_selected
            && let Some(info) = fetch_origin(migration, origin).await
            && info.config.parsed.retention != Retention::Limits
            && configs::fence_of(&info).is_none()
            && !is_moving(migration, &info)
        {
            return Some(&origin.name);
        }
    }
    None
}

/// Whether a stream has consumed everything from its quiesced origins, to the extent required.
pub(super) fn has_drained(stream: &StreamInfo, ends: &OriginEnds) -> bool {
    let mut origins = stream.sources.iter().chain(&stream.mirror);
    origins.all(|source| match end_of(source, ends) {
        None => true,
        Some(_) if stream.config.parsed.republish.is_some() => has_caught_up(source, ends),
        Some(_) if stream.mirror.is_some() || !has_removed_messages(stream) => source.lag == 0,
        Some(_) if source.seq > 0 => source.lag == 0 && is_quiet(source),
        Some(_) => has_caught_up(source, ends),
    })
}

/// The sources whose position is neither given by the user nor evident from the stream's headers or
/// info. Only their origins can supply it.
pub(super) fn sources_without_position<'a>(
    migration: &'a Migration,
    stream: &'a StreamInfo,
    provenance: Option<&'a Provenance>,
) -> impl Iterator<Item = &'a StreamSource> {
    let sources = stream.config.parsed.sources.iter();
    sources.filter(move |source| {
        has_removed_messages(stream)
            && user_position(migration, stream, source).is_none()
            && !provenance.is_some_and(|provenance| provenance.reveals_position(&source.key()))
            && source_info(stream, source).is_none_or(|info| info.seq == 0)
    })
}

/// The error text for a source with an unknown position. The caller puts the stream's name in front
/// of it.
pub(super) fn unknown_position(migration: &Migration, stream: &str, origin: &str) -> String {
    format!(
        "it is not known how far it has copied {origin}. Let the old side reach {origin} while \
         that receives no messages, or give the last sequence that it has copied with \
         --source-position {}=SEQUENCE. If {origin} is a work queue, that is 0",
        position_name(migration, stream, origin)
    )
}

/// Returns the source positions that the copy's message headers may not reveal, because the
/// original removed those messages. `earlier` and `later` are the original's info before and after
/// copying.
///
/// # Errors
/// The name of an origin whose source position is not known yet.
pub(super) fn positions<'a>(
    migration: &Migration,
    earlier: &StreamInfo,
    later: &'a StreamInfo,
    provenance: &Provenance,
    ends: &OriginEnds,
) -> Result<Vec<(String, u64)>, &'a str> {
    if !has_removed_messages(later) {
        return Ok(Vec::new());
    }

    let is_unchanged = earlier.state.last_seq == later.state.last_seq;

    let mut result = Vec::new();
    for source in &later.config.parsed.sources {
        let key = source.key();
        let later_info = source_info(later, source);
        let inferred = source_info(earlier, source).and_then(|info| {
            let is_same_seq = is_unchanged || later_info.is_some_and(|later| later.seq == info.seq);
            if info.seq > 0 && is_same_seq && is_quiet(info) {
                Some(info.seq)
            } else if is_unchanged && has_caught_up(info, ends) {
                end_of(info, ends).map(|end| end.last_seq)
            } else {
                None
            }
        });
        match user_position(migration, later, source).or(inferred) {
            Some(position) => result.push((key, position)),
            None if !provenance.reveals_position(&key) => return Err(&source.name),
            None if provenance.has_seen(&key) => {}
            None => result.push((key, 0)),
        }
    }
    Ok(result)
}

fn user_position(migration: &Migration, stream: &StreamInfo, source: &StreamSource) -> Option<u64> {
    let name = position_name(migration, stream.name(), &source.name);
    migration.options.source_positions.get(&name).copied()
}

fn position_name(migration: &Migration, stream: &str, origin: &str) -> String {
    let account = migration
        .report
        .account()
        .map(|account| format!("{account}/"));
    format!("{}{stream}/{origin}", account.unwrap_or_default())
}

fn has_removed_messages(stream: &StreamInfo) -> bool {
    stream.state.messages < stream.state.last_seq
        || stream.config.parsed.retention != Retention::Limits
}

fn end_of(info: &SourceInfo, ends: &OriginEnds) -> Option<OriginEnd> {
    ends.get(&origin_id(&info.name, &info.external)).copied()
}

fn is_quiet(info: &SourceInfo) -> bool {
    !u64::try_from(info.active).is_ok_and(|nanos| Duration::from_nanos(nanos) < QUIET_PERIOD)
}

/// Whether the source has caught up with its fenced origin: the last contact came after the
/// origin's end was known, showed no lag, and was followed by silence.
fn has_caught_up(info: &SourceInfo, ends: &OriginEnds) -> bool {
    let silence = u64::try_from(info.active).map(Duration::from_nanos);
    let end_known_for = end_of(info, ends).map_or(Duration::ZERO, |end| end.known_for);
    info.lag == 0 && silence.is_ok_and(|silence| (QUIET_PERIOD..end_known_for).contains(&silence))
}

fn source_info<'a>(stream: &'a StreamInfo, source: &StreamSource) -> Option<&'a SourceInfo> {
    stream.sources.iter().find(|info| {
        origin_id(&info.name, &info.external) == origin_id(&source.name, &source.external)
            && info.filter_subject == source.filter_subject
            && info.subject_transforms == source.subject_transforms
    })
}
