//! What the cut-over of mirrors and sources needs: an order, and the positions of sources.
//!
//! Origins are finished first. A work queue removes what a source has taken, so a source that was
//! read earlier than its origin could lack a message that neither copy has.
//!
//! An old mirror or source cannot be stopped in a way that can be undone. So it goes on taking the
//! messages of an origin that does not move, and no cut-over begins while that would remove them.

use super::migration::Migration;
use super::survey::Movable;
use crate::client::{SourceInfo, StreamInfo, read_answer};
use crate::copy::{StreamCopy, configs};
use crate::tasks::{WIDTH, side_by_side};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_api::config::{Retention, StreamSource};

/// The last sequence of each stream that is finished.
pub(super) type Finished = BTreeMap<String, u64>;

/// A source that has heard nothing for so long has stored what it had heard.
const QUIET: Duration = Duration::from_millis(100);

/// The origins of a stream that are in its own account and domain.
pub(super) fn local_origins(stream: &StreamInfo) -> impl Iterator<Item = &str> {
    let local = stream
        .config
        .known
        .origins()
        .filter(|it| it.external.is_none());
    local.map(|it| &*it.name)
}

/// An origin of this stream that does not move, is within reach, and removes what the stream takes.
pub(super) async fn drained_origin<'a>(own: &Migration, stream: &'a StreamInfo) -> Option<&'a str> {
    let (old, config) = (&own.sides.old, &stream.config.known);
    for origin in config.origins().filter(|_| !config.sealed) {
        let request = format!("STREAM.INFO.{}", origin.name);
        let subject = match &origin.external {
            Some(_) => origin.api_subject(&request),
            None if own.choices.selects(&origin.name) => continue,
            None => old.api_subject(&request),
        };
        let reply = old.connection().await.ok()?.request(&subject, b"", b"");
        let answer = reply.payload_within(Duration::from_secs(2)).await;
        let removes = |it: StreamInfo| {
            it.config.known.retention != Retention::Limits && configs::fence_of(&it).is_none()
        };
        if answer.and_then(|it| read_answer(&it)).is_ok_and(removes) {
            return Some(&origin.name);
        }
    }
    None
}

/// Names the streams that have such an origin. Returns whether there is none.
pub(super) async fn tell_of_drained(own: &Migration, streams: &[Movable]) -> bool {
    let each = streams.iter().map(async |Movable { original, .. }| {
        let origin = drained_origin(own, original).await?;
        let text = format!(
            "cannot be cut over yet: it would go on taking the messages of {origin} on the old side, \
             and the new side would never get them. Move the two together, or disconnect {origin} first"
        );
        own.report.tell_of("blocked", original.name(), text);
        Some(())
    });
    !side_by_side(WIDTH, each).await.contains(&Some(()))
}

/// The names of the streams in groups, each behind the groups of its origins. Streams that source
/// each other come last.
pub(super) fn in_order(copies: &BTreeMap<String, StreamCopy>) -> Vec<Vec<String>> {
    let (mut left, mut groups): (BTreeMap<_, _>, _) = (copies.iter().collect(), Vec::new());
    while !left.is_empty() {
        let waits = |copy: &StreamCopy| {
            local_origins(&copy.original).any(|name| left.contains_key(&name.to_owned()))
        };
        let ready = left.iter().filter(|(_, copy)| !waits(copy));
        let mut group: Vec<String> = ready.map(|(name, _)| (*name).clone()).collect();
        if group.is_empty() {
            group.extend(left.keys().map(|name| (*name).clone()));
        }
        left.retain(|name, _| group.binary_search(name).is_err());
        groups.push(group);
    }
    groups
}

/// Whether a stream has taken all from the origins that are finished, as far as that matters.
/// `since` is the time since those have had their last message.
pub(super) fn has_drained(stream: &StreamInfo, finished: &Finished, since: Duration) -> bool {
    let mut all = stream.sources.iter().chain(&stream.mirror);
    all.all(|it| match origin_end(it, finished) {
        None => true,
        Some(_) if stream.mirror.is_some() || !has_removed(stream) => it.lag == 0,
        Some(_) if it.seq > 0 => it.lag == 0 && is_quiet(it),
        Some(_) => is_level(it, since),
    })
}

/// The positions that the headers of the copy's messages may not tell, because the original has
/// removed such messages. `earlier` and `later` show the original before and after it was copied.
/// A source whose position is not certain is in the second list.
pub(super) fn positions(
    earlier: &StreamInfo,
    later: &StreamInfo,
    finished: &Finished,
    since: Duration,
) -> (Vec<(String, u64)>, Vec<String>) {
    let is_still = earlier.state.last_seq == later.state.last_seq;
    let (mut known, mut uncertain) = (Vec::new(), Vec::new());
    for source in later
        .config
        .known
        .sources
        .iter()
        .filter(|_| has_removed(later))
    {
        let position = info_of(earlier, source)
            .filter(|_| is_still)
            .and_then(|info| {
                let end = origin_end(info, finished).filter(|_| is_level(info, since));
                (info.seq > 0 && is_quiet(info)).then_some(info.seq).or(end)
            });
        match position {
            Some(position) => known.push((source.key(), position)),
            None => uncertain.push(source.name.clone()),
        }
    }
    (known, uncertain)
}

fn has_removed(stream: &StreamInfo) -> bool {
    stream.state.messages < stream.state.last_seq
        || stream.config.known.retention != Retention::Limits
}

fn origin_end(info: &SourceInfo, finished: &Finished) -> Option<u64> {
    finished
        .get(&info.name)
        .filter(|_| info.external.is_none())
        .copied()
}

fn is_quiet(info: &SourceInfo) -> bool {
    u64::try_from(info.active).is_ok_and(|it| Duration::from_nanos(it) >= QUIET)
}

/// It has heard of its origin since that has ended, had nothing left then, and is still quiet.
fn is_level(info: &SourceInfo, since: Duration) -> bool {
    let silence = u64::try_from(info.active).map(Duration::from_nanos);
    info.lag == 0 && silence.is_ok_and(|it| (QUIET..since).contains(&it))
}

fn info_of<'a>(stream: &'a StreamInfo, source: &StreamSource) -> Option<&'a SourceInfo> {
    let api = |it: &Option<trunkline_api::config::External>| it.as_ref().map(|it| it.api.clone());
    stream.sources.iter().find(|it| {
        (&it.name, api(&it.external)) == (&source.name, api(&source.external))
            && it.filter_subject == source.filter_subject
            && it.subject_transforms == source.subject_transforms
    })
}
