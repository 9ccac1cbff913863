//! Proves that a *copy* (a stream on the new servers) has exactly the messages of its *original* on
//! the old servers.
//!
//! The original does not announce removals. The `content` module shows that the copy is a superset
//! of the original, so equal counts at the same last sequence prove equality. Surplus messages are
//! found from the original's list of deleted sequences (holes) or, if that would be too long, from
//! per-subject counts.

use super::session::Session;
use super::{Sides, StreamCopy};
use crate::client::{Side, StreamInfo};
use crate::failure::Result;
use crate::tasks;
use serde_json::json;
use std::collections::HashMap;
use std::hash::BuildHasher;
use tokio::time::Instant;
use trunkline_api::requests::FillRecord;
use trunkline_base::cold::SortCold;
use trunkline_log::Change;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// Equal up to the copy's last sequence. The original may have later messages.
    Equal,
    /// Inconclusive: the original changed in the meantime, or its responses are inconsistent.
    Open,
}

/// If the original has at most this many holes, their list is always requested. That is fast, and
/// proves more than a count.
const FEW_HOLES: u64 = 20_000;
/// Maximum length of a requested list of holes. Each takes about 8 bytes, and the original accepts
/// no messages while it builds the list.
const HOLES_MAX: u64 = 500_000;

impl StreamCopy {
    /// Removes from the copy what the original has removed, and compares the two.
    pub(crate) async fn prove(&mut self, sides: &Sides) -> Result<Proof> {
        let mut asks_for_holes = self.original.state.num_deleted <= FEW_HOLES;
        // Fetching long lists for many streams at once would use too much memory.
        let _permit = if asks_for_holes {
            None
        } else {
            sides.load.bulk.acquire().await.ok()
        };
        loop {
            let options = json!({ "deleted_details": asks_for_holes });
            let mut original = sides.old.stream_with(self.name(), &options).await?;
            let mut holes = std::mem::take(&mut original.state.deleted);
            holes.sort_cold();
            self.observe(original);
            self.compared_at = Instant::now();
            let state = self.original.state.clone();
            let last = self.state.last_seq;
            if let Some(why) = self.is_void {
                return self.void(why);
            } else if state.last_seq < last {
                return self.doubt("the stream has lost its last messages");
            } else if u64::try_from(state.last_ts.nanos()).is_ok_and(|it| it > self.state.last_time)
            {
                self.check_history(sides).await?;
            }
            let first = match state.messages {
                0 => state.last_seq + 1,
                _ => state.first_seq,
            };
            let holes = &holes[..holes.partition_point(|hole| *hole <= last)];
            let knows_holes = asks_for_holes || state.num_deleted == 0;
            // The number of messages that the copy must have, if that can be determined.
            let expected = if state.last_seq == last {
                Some(state.messages)
            } else {
                knows_holes.then(|| (last + 1).saturating_sub(first + holes.len() as u64))
            };
            let mut session = self.take_session(sides).await?;
            if self.state.messages > 0 && self.state.first_seq < first {
                session.write(&FillRecord::Change(Change::Remove(0, first - 1)));
            }
            remove(&mut session, holes);
            session.finish().await?;
            let own = &session.state;
            let is_certain = knows_holes || state.bytes == session.state.bytes;
            if expected.is_none_or(|it| own.messages > it || own.messages == it && !is_certain) {
                if !knows_holes && state.num_deleted <= HOLES_MAX {
                    asks_for_holes = true;
                    self.commit(session).await?;
                    continue;
                }
                remove_surplus_of_subjects(sides, self.name(), &mut session).await?;
            }
            self.commit(session).await?;
            let expected = expected.filter(|_| self.state.last_seq == last);
            if expected.is_some_and(|it| self.state.messages < it) {
                return self.doubt("the copy lacks messages");
            }
            self.doubted_since = None;
            return Ok(
                if expected == Some(self.state.messages) && self.is_verified() {
                    Proof::Equal
                } else {
                    Proof::Open
                },
            );
        }
    }
}

/// Removes `sequences`, which must be in ascending order, from the copy.
fn remove(session: &mut Session, sequences: &[u64]) {
    for run in sequences.chunk_by(|one, next| one + 1 == *next) {
        session.write(&FillRecord::Change(Change::Remove(
            run[0],
            run[run.len() - 1],
        )));
    }
}

/// For each subject with more messages in the copy, removes those that the original no longer has.
async fn remove_surplus_of_subjects(
    sides: &Sides,
    name: &str,
    session: &mut Session,
) -> Result<()> {
    // Hashes use less memory than subjects. A collision only leaves the proof inconclusive.
    let hasher = std::hash::RandomState::new();
    let mut counts = HashMap::new();
    for_subjects(&sides.old, name, |subject, count| {
        counts.insert(hasher.hash_one(subject), count);
    })
    .await?;
    let mut surpluses = Vec::new();
    for_subjects(&sides.new, name, |subject, count| {
        let surplus = count.saturating_sub(*counts.get(&hasher.hash_one(&subject)).unwrap_or(&0));
        surpluses.extend((surplus > 0).then_some(([subject], surplus)));
    })
    .await?;
    for (subject, mut surplus) in surpluses {
        let mut next = 1;
        let last = session.state.last_seq;
        while surplus > 0 && next <= last {
            let found = session.find(next, last, &subject).await?;
            let sequences: Vec<u64> = found.ranges.iter().flat_map(|it| it.0..=it.1).collect();
            // The oldest messages are the most likely to have been removed.
            let mut rest = &sequences[..];
            while surplus > 0 && !rest.is_empty() {
                let count = usize::try_from(surplus).map_or(256, |it| it.clamp(4, 256));
                let asked = rest.split_off(..count.min(rest.len())).unwrap_or_default();
                let is_gone = async |sequence: &u64| {
                    let message = sides.old.message(name, *sequence, None).await?;
                    Ok(message.is_none().then_some(*sequence))
                };
                let gone = tasks::all(asked.iter().map(is_gone)).await?;
                let gone: Vec<u64> = gone.into_iter().flatten().collect();
                surplus = surplus.saturating_sub(gone.len() as u64);
                remove(session, &gone);
            }
            next = found.next;
        }
    }
    session.finish().await
}

async fn for_subjects(side: &Side, stream: &str, mut each: impl FnMut(String, u64)) -> Result<()> {
    let mut offset = 0;
    loop {
        let options = json!({ "subjects_filter": ">", "offset": offset });
        let StreamInfo { state, total, .. } = side.stream_with(stream, &options).await?;
        let count = state.subjects.len();
        (state.subjects.into_iter()).for_each(|(subject, count)| each(subject, count));
        offset += count;
        if count == 0 || offset >= total {
            return Ok(());
        }
    }
}
