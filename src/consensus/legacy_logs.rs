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

use super::entry_cache::{EntryCache, NUMBER_MAX, read_entries, write_entries};
use super::{Identity, Members, Saved};
use std::sync::Arc;
use trunkline_base::codec::{Put, Take};
use trunkline_base::ids::RAFT_ACCOUNT;
use trunkline_log::{Log, Opened, StreamDirectory};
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
pub fn read(opened: &Opened) -> Option<Member> {
    let state = opened.states.get(STATE);
    let state = state.filter(|_| opened.report.is_sound())?;
    read_state(&state.value, &state.changes)
}

fn read_state(mut rest: &[u8], changes: &[Vec<u8>]) -> Option<Member> {
    let [cluster, group, member, index, term] = rest.numbers()?;
    let mut cache = EntryCache::default();
    cache.reset((index, term), Members::read(&mut rest)?);
    for mut rest in std::iter::once(rest).chain(changes.iter().map(Vec::as_slice)) {
        let [term, vote, commit, before] = rest.numbers()?;
        if !(index..=cache.last().0).contains(&before) || before.max(term) > NUMBER_MAX {
            return None;
        }
        cache.append(read_entries(rest, (before, 0))?);
        cache.hard.term = term;
        cache.hard.vote = vote;
        cache.hard.commit = commit.clamp(index, cache.last().0);
    }
    let identity = Identity {
        cluster,
        group,
        member,
    };
    (member != 0).then(|| Saved { identity, cache }.to_member())
}

/// Writes `member` to a new log, whose directory comes from [`directory_for`]. The caller must
/// flush the log. Returns `false` if the member is invalid.
pub fn write(member: &Member, log: &mut Log) -> bool {
    let value = value_of(member);
    value.map(|value| log.put_state(STATE, &value)).is_some()
}

fn value_of(member: &Member) -> Option<Vec<u8>> {
    let Saved { identity, cache } = Saved::of(member)?;
    let (index, term) = cache.base;
    let hard = &cache.hard;
    let mut value = Vec::new();
    value.numbers(&[
        identity.cluster,
        identity.group,
        identity.member,
        index,
        term,
    ]);
    cache.members.write(&mut value);
    value.numbers(&[hard.term, hard.vote, hard.commit, index]);
    write_entries(cache.after(index), &mut value);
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
        let written = value_of(&member).expect("valid");
        assert_eq!(read_state(&written, &[]), Some(member));
    }
}
