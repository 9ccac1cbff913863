//! Reads the frames on the links, and checks the promises of Raft with them.

use crate::storage::rules::{Checked, Rule};
use crate::storage::seen::{Seen, trace, trace_level};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use trunkline::base::clock::MonoTime;
use trunkline::base::subject::CANCEL_PULL_BODY;
use trunkline::consensus::link::Address;
use trunkline::consensus::{Body, Frame, Peer, ReadIndex, SnapshotStep};
use trunkline::jetstream::cluster::PREFIX;
use trunkline::jetstream::host::frame_subject;

#[derive(Debug, Default)]
pub(in crate::storage) struct Wiretap {
    /// By the cluster, the stream and the number of the group.
    groups: BTreeMap<(String, String, u64), Group>,
    /// Members whose disks were damaged may have forgotten anything.
    pub(super) victim: Option<usize>,
    /// A majority has forgotten what was committed, so Raft's rules cannot hold.
    pub(in crate::storage) has_fork: bool,
    pub(in crate::storage) last_frame_at: MonoTime,
    /// Requests for pre-votes so far. A leader that hands over causes none.
    pub(in crate::storage) campaigns: u64,
    /// Appends without entries so far. They carry only the commit index.
    pub(in crate::storage) empty_appends: u64,
    pub(in crate::storage) seen: Seen,
}

#[derive(Debug, Default)]
struct Group {
    /// By term: the leader, and the entries that it has sent and not named as committed.
    terms: BTreeMap<u64, (u64, BTreeMap<u64, u64>)>,
    /// By index: a hash of the entry, and the term in which it was committed.
    committed: BTreeMap<u64, (u64, u64)>,
    /// By member: its last vote as term and candidate, and the start of its server then.
    votes: BTreeMap<u64, (u64, u64, u32)>,
}

/// The second byte of a frame.
const APPEND: u8 = 0;
const HEARTBEAT: u8 = 2;
const HEARTBEAT_RESPONSE: u8 = 3;
const PRE_VOTE: u8 = 4;
const PRE_VOTE_RESPONSE: u8 = 5;
const VOTE_RESPONSE: u8 = 7;
const REST: u8 = 16;

/// The length of the first line or message of a link, if all of it is there.
pub(super) fn whole(bytes: &[u8]) -> Option<usize> {
    let end = bytes.iter().position(|byte| *byte == b'\n')? + 1;
    if !matches!(bytes.get(..5), Some(b"RMSG " | b"HMSG ")) {
        return Some(end);
    }
    let line = String::from_utf8_lossy(&bytes[..end]);
    let size: usize = line
        .split_whitespace()
        .next_back()?
        .parse()
        .expect("a size");
    Some(end + size + 2).filter(|length| *length <= bytes.len())
}

/// The tokens of a frame's subject behind the prefix, and its bytes.
fn frame_in(sent: &[u8]) -> Option<(Vec<&str>, &[u8], Frame)> {
    let end = sent
        .strip_prefix(b"RMSG ")?
        .iter()
        .position(|byte| *byte == b'\n')?
        + 6;
    let line = std::str::from_utf8(&sent[..end]).ok()?;
    let subject = line.split(' ').find_map(|word| word.strip_prefix(PREFIX))?;
    let bytes = &sent[end..sent.len() - 2];
    Some((subject.split('.').collect(), bytes, Frame::read(bytes)?))
}

/// A frame of a replica link, as a route would carry it.
pub(super) fn as_message(receiver: Peer, to: Address, frame: &Frame) -> Vec<u8> {
    let bytes = frame.write().expect("it has crossed the network");
    on_route(&frame_subject(receiver, to), &bytes)
}

/// Changes the last message in a piece of a copy.
pub(super) fn falsify_copy(sent: &mut [u8]) {
    let is_chunk = |(_, _, frame): (_, _, Frame)| {
        matches!(frame.body, Body::Snapshot(_, SnapshotStep::Chunk { .. }))
    };
    if frame_in(sent).is_some_and(is_chunk)
        && let Some(at) = sent.windows(3).rposition(|it| it == b"abc")
    {
        sent[at] = b'A';
    }
}

/// A frame without its digest, or without its wish for checks. `None` if it has neither.
pub(super) fn without_checks(sent: &[u8]) -> Option<Vec<u8>> {
    let (tokens, bytes, mut frame) = frame_in(sent)?;
    match &mut frame.body {
        Body::Raft(it) | Body::Quiesce(it) if [APPEND, HEARTBEAT, REST].contains(&bytes[1]) => {
            it.commit_term = 0;
            it.reject_hint = 0;
        }
        Body::Snapshot(
            _,
            SnapshotStep::Accept {
                supports_checks, ..
            },
        ) => *supports_checks = false,
        _ => return None,
    }
    Some(on_route(
        &format!("{PREFIX}{}", tokens.join(".")),
        &frame.write()?,
    ))
}

/// Moves the clock in a heartbeat by decades: the first server's back, and the third's forward. The
/// second server's own clock is then always the median.
pub(super) fn falsify_clock(sent: &mut [u8], server: usize) {
    const FIELD: &[u8] = b"\"clock\":{\"time\":";
    let Some(at) = memchr::memmem::find(sent, FIELD) else {
        return;
    };

    let first_digits = &mut sent[at + FIELD.len()..][..2];
    match server {
        0 => first_digits.copy_from_slice(b"10"),
        2 => first_digits.copy_from_slice(b"30"),
        _ => {}
    }
}

/// Turns the withdrawal of a pull into an invalid request.
pub(super) fn spoil_withdrawal(sent: &mut [u8]) {
    if let Some(at) = memchr::memmem::find(sent, CANCEL_PULL_BODY) {
        sent[at] = b'[';
    }
}

/// What the receiver of a heartbeat would answer.
pub(super) fn confirmation(sent: &[u8]) -> Option<Vec<u8>> {
    let (tokens, _, frame) = frame_in(sent).filter(|(_, bytes, _)| bytes[1] == HEARTBEAT)?;
    let (subject, mut bytes) = turned_back(&tokens, frame)?;
    bytes[1] = HEARTBEAT_RESPONSE;
    Some(on_route(&subject, &bytes))
}

/// An answer to a question for the read index, with an index that each member has.
pub(super) fn old_read_index(sent: &[u8]) -> Option<Vec<u8>> {
    let (tokens, _, frame) = frame_in(sent)?;
    let Body::ReadIndexRequest { round, term } = frame.body else {
        return None;
    };
    let read_index = ReadIndex { round, index: 1 };
    let body = Body::ReadIndexResponse { read_index, term };
    let (subject, bytes) = turned_back(&tokens, Frame { body, ..frame })?;
    Some(on_route(&subject, &bytes))
}

/// The subject and the bytes of a stream's frame, as if its receiver had sent it.
fn turned_back(tokens: &[&str], frame: Frame) -> Option<(String, Vec<u8>)> {
    let peer = Peer(u64::from_str_radix(tokens[1], 16).ok()?);
    let stream = tokens.get(2)?;
    let subject = format!("{PREFIX}{}.{:x}.{stream}", tokens[0], frame.peer.0);
    let turned = Frame {
        peer,
        from: frame.to,
        to: frame.from,
        ..frame
    };
    Some((subject, turned.write()?))
}

fn on_route(subject: &str, bytes: &[u8]) -> Vec<u8> {
    let line = format!("RMSG {subject} {}\r\n", bytes.len());
    [line.as_bytes(), bytes, b"\r\n"].concat()
}

impl Wiretap {
    /// Whether a stream has begun a second group.
    pub(in crate::storage) fn has_seen_restart(&self) -> bool {
        self.groups.keys().any(|(.., group)| *group > 1)
    }

    /// Takes a line or a message that a start of a server has sent.
    pub(super) fn hear(&mut self, sent: &[u8], server: usize, boot: u32, now: MonoTime) -> Checked {
        let Some((tokens, bytes, frame)) = frame_in(sent) else {
            return Ok(());
        };
        self.last_frame_at = now;
        let kind = bytes[1];
        let stream = tokens.get(2).copied().unwrap_or("catalog");
        if trace_level() > 1 {
            trace(now, || {
                format!("n{server} > {stream:.7} {}", describe(&frame))
            });
        }
        let message = match &frame.body {
            _ if self.has_fork => return Ok(()),
            Body::Raft(message) | Body::Quiesce(message) => message,
            Body::Written { .. } => {
                self.seen.count("written entries");
                return Ok(());
            }
            Body::Snapshot(_, SnapshotStep::Chunk { number: 1, .. }) => {
                self.seen.count("copies");
                return Ok(());
            }
            _ => return Ok(()),
        };
        self.campaigns += u64::from(kind == PRE_VOTE);
        self.empty_appends += u64::from(kind == APPEND && message.entries.is_empty());
        let key = (tokens[0].to_owned(), stream.to_owned(), frame.group);
        let group = self.groups.entry(key).or_default();
        let term = message.term;
        if self.victim != Some(server) && ![PRE_VOTE, PRE_VOTE_RESPONSE].contains(&kind) {
            let is_vote = kind == VOTE_RESPONSE && !message.reject;
            if let Some((before, candidate, then)) = group.votes.get(&frame.from).copied() {
                let is_kept = (before <= term || then >= boot)
                    && (!is_vote || before != term || candidate == frame.to);
                Rule::VotesStay.check(is_kept, || {
                    format!("n{server} has voted in term {before} of {stream}, and now has {term}")
                })?;
            }
            if is_vote {
                group.votes.insert(frame.from, (term, frame.to, boot));
            }
        } else if kind == PRE_VOTE && self.victim != Some(server) {
            // It asks for the term after its own.
            let is_kept = group
                .votes
                .get(&frame.from)
                .is_none_or(|(before, _, then)| *before < term || *then >= boot);
            Rule::VotesStay.check(is_kept, || {
                format!("n{server} asks for term {term} of {stream} again")
            })?;
        }
        if ![APPEND, HEARTBEAT, REST].contains(&kind) {
            return Ok(());
        }
        let (leader, open) = group.terms.entry(term).or_insert_with(|| {
            self.seen.count("elections");
            (frame.from, BTreeMap::new())
        });
        Rule::OneLeader.check(*leader == frame.from, || format!("term {term} of {stream}"))?;
        for entry in &message.entries {
            let mut hasher = DefaultHasher::new();
            (entry.term, &entry.data[..]).hash(&mut hasher);
            let index = entry.index;
            let hash = hasher.finish();
            let is_kept = group
                .committed
                .get(&index)
                .is_none_or(|(known, then)| *known == hash || term < *then);
            Rule::CommittedStays.check(is_kept, || {
                format!("entry {index} of {stream} in term {term}")
            })?;
            open.insert(index, hash);
        }
        while let Some(first) = open
            .first_entry()
            .filter(|first| *first.key() <= message.commit)
        {
            let (index, hash) = first.remove_entry();
            let (known, _) = *group.committed.entry(index).or_insert((hash, term));
            Rule::CommittedStays.check(known == hash, || {
                format!("entry {index} of {stream} is committed twice")
            })?;
        }
        Ok(())
    }
}

fn describe(frame: &Frame) -> String {
    let body = match &frame.body {
        Body::Raft(it) | Body::Quiesce(it) => format!(
            "{:?} term {} index {} +{} commit {} reject {}",
            it.msg_type,
            it.term,
            it.index,
            it.entries.len(),
            it.commit,
            it.reject
        ),
        other => format!("{other:?}"),
    };
    format!(
        "group {} {:04x} > {:04x}: {body:.90}",
        frame.group,
        frame.from >> 48,
        frame.to >> 48
    )
}
