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
use crate::client::{SourceInfo, StreamInfo, read_answer};
use crate::copy::{Provenance, configs};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_api::config::{External, Retention, StreamSource};

/// An origin's name, and its API prefix if it is external.
pub(super) type OriginId = (String, Option<String>);

/// For each origin that takes no more messages: its last sequence (its *end*), and how long that
/// had been known when the stream's info was requested.
pub(super) type Ends = BTreeMap<OriginId, (u64, Duration)>;

/// After this much silence, a source has stored everything that it received.
const QUIET: Duration = Duration::from_millis(100);

pub(super) fn id_of(name: &str, external: &Option<External>) -> OriginId {
    (name.to_owned(), external.as_ref().map(|it| it.api.clone()))
}

/// Fetches the origin's current info. `None` if it is unreachable, or its account does not export
/// it.
pub(super) async fn look_up(own: &Migration, origin: &StreamSource) -> Option<StreamInfo> {
    let old = &own.sides.old;
    let request = format!("STREAM.INFO.{}", origin.name);
    let subject = match &origin.external {
        Some(_) => origin.api_subject(&request),
        None => old.api_subject(&request),
    };
    let reply = old.connection().await.ok()?.request(&subject, b"", b"");
    let answer = reply.payload_within(Duration::from_secs(2)).await;
    answer.and_then(|it| read_answer(&it)).ok()
}

/// Whether this run migrates `stream` in any of its accounts.
pub(super) fn is_moving(own: &Migration, stream: &StreamInfo) -> bool {
    let key = (stream.name().to_owned(), configs::created(stream));
    own.moving.borrow().contains(&key)
}

/// Finds a reachable, unmigrated origin of `stream` that removes the messages that `stream`
/// consumes.
pub(super) async fn drained_origin<'a>(own: &Migration, stream: &'a StreamInfo) -> Option<&'a str> {
    let config = &stream.config.known;
    for origin in config.origins().filter(|_| !config.sealed) {
        let removes = |it: StreamInfo| {
            let removes = it.config.known.retention != Retention::Limits;
            removes && configs::fence_of(&it).is_none() && !is_moving(own, &it)
        };
        let is_chosen = origin.external.is_none() && own.selection.selects(&origin.name);
        if !is_chosen && look_up(own, origin).await.is_some_and(removes) {
            return Some(&origin.name);
        }
    }
    None
}

/// Whether a stream has consumed everything from its quiesced origins, to the extent required.
pub(super) fn has_drained(stream: &StreamInfo, ends: &Ends) -> bool {
    let mut all = stream.sources.iter().chain(&stream.mirror);
    // How much evidence is needed depends on the stream: the more its position depends on the
    // source's info, the stricter the check.
    all.all(|it| match end_of(it, ends) {
        None => true,
        Some(_) if stream.config.known.republish.is_some() => is_level(it, ends),
        Some(_) if stream.mirror.is_some() || !has_removed(stream) => it.lag == 0,
        Some(_) if it.seq > 0 => it.lag == 0 && is_quiet(it),
        Some(_) => is_level(it, ends),
    })
}

/// The sources whose position is neither given by the user nor evident from the stream's headers or
/// info. Only their origins can supply it.
pub(super) fn sources_without_position<'a>(
    own: &'a Migration,
    stream: &'a StreamInfo,
    sightings: Option<&'a Provenance>,
) -> impl Iterator<Item = &'a StreamSource> {
    let sources = stream.config.known.sources.iter();
    sources.filter(move |source| {
        has_removed(stream)
            && given_position(own, stream, source).is_none()
            && !sightings.is_some_and(|it| it.show_position(&source.key()))
            && info_of(stream, source).is_none_or(|it| it.seq == 0)
    })
}

/// The error text for a source with an unknown position. The caller puts the stream's name in front
/// of it.
pub(super) fn unknown_position(own: &Migration, stream: &str, origin: &str) -> String {
    format!(
        "it is not known how far it has copied {origin}. Let the old side reach {origin} while \
         that receives no messages, or give the last sequence that it has copied with \
         --source-position {}=SEQUENCE. If {origin} is a work queue, that is 0",
        position_name(own, stream, origin)
    )
}

/// Returns the source positions that the copy's message headers may not reveal, because the
/// original removed those messages. `earlier` and `later` are the original's info before and after
/// copying.
///
/// # Errors
/// The name of an origin whose source position is not known yet.
pub(super) fn positions<'a>(
    own: &Migration,
    earlier: &StreamInfo,
    later: &'a StreamInfo,
    sightings: &Provenance,
    ends: &Ends,
) -> Result<Vec<(String, u64)>, &'a str> {
    let is_still = earlier.state.last_seq == later.state.last_seq;
    let mut known = Vec::new();
    for source in later
        .config
        .known
        .sources
        .iter()
        .filter(|_| has_removed(later))
    {
        let key = source.key();
        let after = info_of(later, source);
        let shown = info_of(earlier, source).and_then(|info| {
            let has_stayed = is_still || after.is_some_and(|it| it.seq == info.seq);
            let end = end_of(info, ends).filter(|_| is_still && is_level(info, ends));
            let own = (info.seq > 0 && has_stayed && is_quiet(info)).then_some(info.seq);
            own.or_else(|| end.map(|it| it.0))
        });
        match given_position(own, later, source).or(shown) {
            Some(position) => known.push((key, position)),
            None if !sightings.show_position(&key) => return Err(&source.name),
            None if sightings.has_seen(&key) => {}
            None => known.push((key, 0)),
        }
    }
    Ok(known)
}

fn given_position(own: &Migration, stream: &StreamInfo, source: &StreamSource) -> Option<u64> {
    let name = position_name(own, stream.name(), &source.name);
    own.choices.source_positions.get(&name).copied()
}

fn position_name(own: &Migration, stream: &str, origin: &str) -> String {
    let account = own.report.account().map(|it| format!("{it}/"));
    format!("{}{stream}/{origin}", account.unwrap_or_default())
}

fn has_removed(stream: &StreamInfo) -> bool {
    stream.state.messages < stream.state.last_seq
        || stream.config.known.retention != Retention::Limits
}

fn end_of(info: &SourceInfo, ends: &Ends) -> Option<(u64, Duration)> {
    ends.get(&id_of(&info.name, &info.external)).copied()
}

fn is_quiet(info: &SourceInfo) -> bool {
    !u64::try_from(info.active).is_ok_and(|it| Duration::from_nanos(it) < QUIET)
}

/// Whether the source has caught up with its fenced origin: the last contact came after the
/// origin's end was known, showed no lag, and was followed by silence.
fn is_level(info: &SourceInfo, ends: &Ends) -> bool {
    let silence = u64::try_from(info.active).map(Duration::from_nanos);
    let since = end_of(info, ends).map_or(Duration::ZERO, |it| it.1);
    info.lag == 0 && silence.is_ok_and(|it| (QUIET..since).contains(&it))
}

fn info_of<'a>(stream: &'a StreamInfo, source: &StreamSource) -> Option<&'a SourceInfo> {
    stream.sources.iter().find(|it| {
        id_of(&it.name, &it.external) == id_of(&source.name, &source.external)
            && it.filter_subject == source.filter_subject
            && it.subject_transforms == source.subject_transforms
    })
}
