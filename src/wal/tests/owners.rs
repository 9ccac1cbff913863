//! Models of the WAL's owners: what they have submitted, and what they may find after a crash.

use crate::{Entry, Member, MemberChange, MemberState, MemberUpdate, Receipt};
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::rng::Rng;
use trunkline_log::{FileNumber, FileOp, FileOpKind, Log, StreamDirectory, Ticket};

/// A Raft member.
#[derive(Debug, Default)]
pub(super) struct Voter {
    pub(super) shard: usize,
    pub(super) member: Option<Member>,
    pub(super) receipt: Option<Receipt>,
    pub(super) number: u64,
    pub(super) durable: u64,
    /// Every state that a crash may leave, each with its update's number.
    pub(super) possible: Vec<(u64, Option<Member>)>,
    pub(super) is_asked: bool,
    pub(super) has_fault: bool,
    pub(super) must_be_whole: bool,
    /// Whether its appends use the early log.
    pub(super) is_early: bool,
    /// The last update that survives a crash of the process.
    pub(super) written: u64,
}

/// An unreplicated stream with a single segment.
#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) shard: usize,
    /// The segment's durable content, and the acknowledged bytes that it must start with.
    pub(super) segment: Vec<u8>,
    pub(super) acknowledged: Vec<u8>,
    /// How many of those bytes survive a power loss. `is_early` is set if the current commit batch
    /// may be acknowledged before its fsync.
    pub(super) flushed: usize,
    pub(super) is_early: bool,
    pub(super) doing: Option<Doing>,
    /// A commit batch has failed, so the log truncates the segment before the next one.
    pub(super) has_leftovers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Doing {
    Commit(Bytes),
    Erase(std::ops::Range<usize>),
    Read,
    Truncate,
    Remove,
    Leave,
}

pub(super) fn noise(rng: &mut Rng, bytes: usize) -> Bytes {
    let words = (0..bytes.div_ceil(8)).flat_map(|_| rng.next_u64().to_le_bytes());
    words.take(bytes).collect()
}

pub(super) fn directory(number: u64) -> Arc<StreamDirectory> {
    Arc::new(StreamDirectory {
        account: "A".to_owned(),
        stream: format!("S{number}"),
        number,
    })
}

/// Only a log can create tickets.
pub(super) fn tickets() -> Vec<Ticket> {
    let mut log = Log::in_files(directory(0), 1, 1);
    let mut orders = Vec::new();
    log.put_state(b".", b"{}");
    log.flush();
    log.take_requests(&mut orders);
    orders.iter().take(2).map(|order| order.ticket).collect()
}

impl Voter {
    pub(super) fn is_idle(&self) -> bool {
        self.durable == self.number
    }

    fn update(&mut self, stream: u64, change: MemberChange) -> MemberUpdate {
        self.number += u64::from(!matches!(change, MemberChange::Stored { .. }));
        self.possible.push((self.number, self.member.clone()));
        MemberUpdate {
            stream,
            number: self.number,
            change,
        }
    }

    pub(super) fn is_durable(&mut self, number: u64, receipt: Receipt) {
        assert!(self.durable < number && number <= self.number);
        self.durable = number;
        self.receipt = Some(receipt);
        self.has_fault = false;
        self.possible.retain(|(own, _)| *own >= number);
    }

    /// Appends entries, replacing the last `replaced` ones.
    pub(super) fn append(
        &mut self,
        stream: u64,
        replaced: usize,
        data: Vec<Bytes>,
    ) -> MemberUpdate {
        let is_whole = self.member.is_none() || std::mem::take(&mut self.must_be_whole);
        let number = self.number;
        let member = self.member.get_or_insert_with(|| Member {
            state: MemberState {
                member: number + 1,
                term: 1,
                ..MemberState::default()
            },
            entries: Vec::new(),
        });
        let kept = member.entries.len().saturating_sub(replaced);
        member.entries.truncate(kept);
        member.state.term += u64::from(replaced > 0);
        if !self.is_early {
            member.state.vote = number;
        }
        let term = member.state.term;
        let entries: Vec<Entry> = data.into_iter().map(|data| Entry { term, data }).collect();
        member.entries.extend(entries.iter().cloned());
        let change = if is_whole {
            MemberChange::Replace {
                member: member.clone(),
                previous: self.receipt,
            }
        } else {
            MemberChange::Append {
                state: member.state.clone(),
                after: member.state.base.0 + kept as u64,
                entries,
                is_early: self.is_early,
            }
        };
        self.must_be_whole = false;
        self.update(stream, change)
    }

    /// Stores all entries except the last `left`.
    pub(super) fn store(&mut self, stream: u64, left: usize, erases: bool) -> Option<MemberUpdate> {
        let member = self.member.as_mut().filter(|_| !self.must_be_whole)?;
        let count = member.entries.len().saturating_sub(left);
        for entry in member.entries.drain(..count) {
            member.state.base = (member.state.base.0 + 1, entry.term);
        }
        member.state.head = member.state.base.0.to_string().into();
        let base = member.state.base;
        let head = member.state.head.clone();
        self.is_asked = false;
        Some(self.update(stream, MemberChange::Stored { base, head, erases }))
    }

    pub(super) fn end(&mut self, stream: u64) -> MemberUpdate {
        self.member = None;
        let previous = self.receipt;
        self.update(stream, MemberChange::End { previous })
    }
}

impl Stream {
    pub(super) fn orders(&self, number: u64, tickets: &[Ticket]) -> Vec<FileOp> {
        let end = u32::try_from(self.acknowledged.len()).unwrap();
        let write = |offset, bytes| {
            let chunks = vec![bytes];
            vec![FileOpKind::Write { offset, chunks }, FileOpKind::Sync]
        };
        let works = match self.doing.clone().unwrap() {
            Doing::Commit(bytes) => write(end, bytes),
            Doing::Erase(range) => {
                write(range.start.try_into().unwrap(), vec![0; range.len()].into())
            }
            Doing::Read => vec![FileOpKind::Read {
                offset: 0,
                bytes: end,
            }],
            Doing::Truncate => vec![FileOpKind::Truncate { bytes: end }],
            Doing::Remove => vec![FileOpKind::RemoveStream],
            Doing::Leave => Vec::new(),
        };
        let count = works.len();
        let order = |(place, kind)| FileOp {
            ticket: tickets[2 - count + place],
            directory: directory(number),
            file: FileNumber::FIRST,
            kind,
            is_linked: place + 1 < count,
            is_low_priority: false,
            is_append: matches!(self.doing, Some(Doing::Commit(_))),
            reports_early: false,
            marks_progress: false,
        };
        works.into_iter().enumerate().map(order).collect()
    }

    pub(super) fn is_done(&mut self, is_ok: bool) {
        match (self.doing.take().unwrap(), is_ok) {
            (Doing::Commit(bytes), true) => self.acknowledged.extend(&bytes),
            (Doing::Commit(_), false) => self.has_leftovers = true,
            (Doing::Erase(range), true) => self.acknowledged[range].fill(0),
            (Doing::Truncate, true) => self.has_leftovers = false,
            (Doing::Remove, true) => (self.acknowledged, self.has_leftovers) = (Vec::new(), false),
            _ => {}
        }
        if is_ok && !self.is_early {
            self.flushed = self.acknowledged.len();
        }
    }
}

pub(super) fn write_at(segment: &mut Vec<u8>, offset: u32, bytes: &[u8]) {
    let offset = offset as usize;
    assert!(offset <= segment.len(), "a segment has no hole");
    segment.resize(segment.len().max(offset + bytes.len()), 0);
    segment[offset..][..bytes.len()].copy_from_slice(bytes);
}
