//! What the cut-over of mirrors and sources needs: their origins, and the positions of sources.
//!
//! Origins are finished first. A work queue removes what a source has taken, so a source that was
//! read earlier than its origin could lack a message that neither copy has.
//!
//! An old mirror or source cannot be stopped in a way that can be undone. So it goes on taking the
//! messages of an origin that does not move, and no cut-over begins while that would remove them.
//!
//! Invariant: no position is guessed. A source whose position is not known stands in the way.

use super::migration::Migration;
use crate::client::{SourceInfo, StreamInfo, read_answer};
use crate::copy::{Sightings, configs};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_api::config::{External, Retention, StreamSource};

/// The name of an origin, and the API by which it is reached if that is another one.
pub(super) type OriginId = (String, Option<String>);

/// For each origin that has come to rest: its last sequence, and for how long that had been known
/// when the stream was asked for.
pub(super) type Ends = BTreeMap<OriginId, (u64, Duration)>;

/// A source that has heard nothing for so long has stored what it had heard.
const QUIET: Duration = Duration::from_millis(100);

pub(super) fn id_of(name: &str, external: &Option<External>) -> OriginId {
    (name.to_owned(), external.as_ref().map(|it| it.api.clone()))
}

/// The origin as it is now. `None` if it is out of reach, or its account does not export that.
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

/// Whether this run moves a stream, in any of its accounts.
pub(super) fn is_moving(own: &Migration, stream: &StreamInfo) -> bool {
    let key = (stream.name().to_owned(), configs::created(stream));
    own.moving.borrow().contains(&key)
}

/// An origin of this stream that does not move, is within reach, and removes what the stream takes.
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

/// Whether a stream has taken all from the origins that have come to rest, as far as that matters.
pub(super) fn has_drained(stream: &StreamInfo, ends: &Ends) -> bool {
    let mut all = stream.sources.iter().chain(&stream.mirror);
    all.all(|it| match end_of(it, ends) {
        None => true,
        Some(_) if stream.config.known.republish.is_some() => is_level(it, ends),
        Some(_) if stream.mirror.is_some() || !has_removed(stream) => it.lag == 0,
        Some(_) if it.seq > 0 => it.lag == 0 && is_quiet(it),
        Some(_) => is_level(it, ends),
    })
}

/// The sources whose positions neither the user has given nor the stream shows, by its headers or
/// by its info. Only their origins can tell them.
pub(super) fn unshown<'a>(
    own: &'a Migration,
    stream: &'a StreamInfo,
    sightings: Option<&'a Sightings>,
) -> impl Iterator<Item = &'a StreamSource> {
    let sources = stream.config.known.sources.iter();
    sources.filter(move |source| {
        has_removed(stream)
            && given_position(own, stream, source).is_none()
            && !sightings.is_some_and(|it| it.show_position(&source.key()))
            && info_of(stream, source).is_none_or(|it| it.seq == 0)
    })
}

/// The rest of a sentence about a stream with such a source.
pub(super) fn unknown_position(own: &Migration, stream: &str, origin: &str) -> String {
    format!(
        "it is not known how far it has taken {origin}. Let the old side reach {origin} while that \
         takes no messages, or give the last sequence that it has taken with --source-position \
         {}=SEQUENCE. If {origin} is a work queue, that is 0",
        position_name(own, stream, origin)
    )
}

/// The positions that the headers of the copy's messages may not tell, because the original has
/// removed such messages. `earlier` and `later` show the original before and after it was copied.
///
/// # Errors
/// With the name of an origin, if its source's position is not known yet.
pub(super) fn positions<'a>(
    own: &Migration,
    (earlier, later): (&StreamInfo, &'a StreamInfo),
    sightings: &Sightings,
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

/// It has heard of its origin since that has ended, had nothing left then, and is still quiet.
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
