//! The Raft log format of stores that predate the write-ahead log. *Used at startup and by the
//! store commands.*
//!
//! Each Raft log is a [`Log`] in its own directory, with no messages and a single state. That state
//! has an initial value, followed by a list of changes.
//!
//! ```text
//! value:  cluster, group, member, base index, base term, members, then as a change
//! change: term, vote, commit, the index before the entries, then each entry: term, bytes
//! ```
//!
//! The entries of a change replace any entries with the same or a higher index.

use super::entry_cache::{EntryCache, EntryId, NUMBER_MAX, read_entries, write_entries};
use super::{Identity, Members, SavedMember};
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::ids::RAFT_ACCOUNT;
use trunkline_log::{Log, OpenedLog, StreamDirectory};
use trunkline_wal::Member;

const STATE: &[u8] = b"raft";

/// The directory for the Raft log of the stream with this name and number.
pub fn directory_for(stream: &str, number: u64) -> Arc<StreamDirectory> {
    Arc::new(StreamDirectory {
        account: RAFT_ACCOUNT.to_owned(),
        stream: stream.to_owned(),
        // A Raft log's directory number is the bitwise complement of its stream's.
        number: !number,
    })
}

/// Reads the member from a Raft log. Returns `None` if the log is corrupt or holds no member.
pub fn read(opened: &OpenedLog) -> Option<Member> {
    if !opened.report.is_clean() {
        return None;
    }
    let state = opened.states.get(STATE)?;
    read_state(&state.value, &state.changes)
}

fn read_state(mut rest: &[u8], changes: &[Vec<u8>]) -> Option<Member> {
    let [cluster, group, member, base_index, term] = rest.take_varints()?;
    let mut cache = EntryCache::default();
    cache.reset(EntryId::new(base_index, term), Members::read(&mut rest)?);

    // The rest of the value has the format of a change.
    for mut rest in std::iter::once(rest).chain(changes.iter().map(Vec::as_slice)) {
        let [term, vote, commit, after] = rest.take_varints()?;
        if !(base_index..=cache.last().index).contains(&after) || after.max(term) > NUMBER_MAX {
            return None;
        }
        let previous = EntryId::new(after, 0);
        cache.append(read_entries(rest, previous, Bytes::copy_from_slice)?);
        cache.hard_state.term = term;
        cache.hard_state.vote = vote;
        cache.hard_state.commit = commit.clamp(base_index, cache.last().index);
    }

    let identity = Identity {
        cluster,
        group,
        member,
    };
    (member != 0).then(|| SavedMember { identity, cache }.to_member())
}

/// Writes `member` to a new log, whose directory comes from [`directory_for`]. The caller must
/// flush the log. Returns `false` if the member is invalid.
pub fn write(member: &Member, log: &mut Log) -> bool {
    let Some(value) = encode_state(member) else {
        return false;
    };
    log.put_state(STATE, &value);
    true
}

fn encode_state(member: &Member) -> Option<Vec<u8>> {
    let SavedMember { identity, cache } = SavedMember::decode(member)?;
    let base = cache.base;
    let hard = &cache.hard_state;

    let mut value = Vec::new();
    value.put_varints(&[identity.cluster, identity.group, identity.member]);
    value.put_varints(&[base.index, base.term]);
    cache.members.write(&mut value);
    value.put_varints(&[hard.term, hard.vote, hard.commit, base.index]);
    write_entries(cache.entries_after(base.index), &mut value);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_wal::Entry;

    #[test]
    fn a_member_is_written_as_it_was_read() {
        // Members 7 and 9 are voters. The base is entry 4, and the change replaces entry 6.
        let value = [
            1, 2, 7, 4, 1, 2, 7, 1, 1, 9, 2, 1, 2, 7, 4, 4, 2, 0, 2, 2, 1, 88,
        ];
        let member = read_state(&value, &[vec![3, 9, 5, 5, 3, 2, 1, 89]]).expect("valid");
        let entry = |term, data: &'static [u8]| Entry {
            term,
            data: data.into(),
        };
        assert_eq!(member.entries, [entry(2, b""), entry(3, &[1, 89])]);
        let state = &member.state;
        assert_eq!((state.member, state.base), (7, (4, 1)));
        assert_eq!((state.term, state.vote, state.commit), (3, 9, 5));
        let written = encode_state(&member).expect("valid");
        assert_eq!(read_state(&written, &[]), Some(member));
    }
}
