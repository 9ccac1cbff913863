//! Fetches messages that a replica has lost to corruption, and serves such requests from other
//! replicas. *Control path.*
//!
//! Repair needs no leader, so three replicas that each lack a different message all recover. A
//! replica requests one message at a time from all others, and takes the first conclusive response.
//! It gives up on a message only when every other replica has reported that it lacks the message
//! too.
//!
//! Invariants
//! - A replica reports a message as removed only if the removal is committed.
//! - Messages are only exchanged between files of the same group, which share one history.

use crate::frames::{Body, Frame, RepairStep};
use crate::peers::{Peer, Peers};
use crate::raft_node::Group;
use bytes::Bytes;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{Change, Copied, Log, Position, Sequence};

/// One replica's repair state, both for its own requests and for those that it serves.
#[derive(Debug, Default)]
pub struct Repair {
    fetch: Option<Fetch>,
    /// Requests from other replicas that are waiting for a read or a commit. At most one per
    /// server.
    questions: Vec<RepairRequest>,
    /// The servers that have not responded, and since when.
    silent: Vec<(Peer, Now)>,
    /// Number of messages repaired since the last call of `take_repaired`.
    repaired: u64,
}

/// The request in progress for one message.
#[derive(Debug)]
struct Fetch {
    sequence: Sequence,
    since: Now,
    ask_at: Now,
    /// The servers that lack the message, each with the end of the range that it lacks.
    lacking: Vec<(Peer, Sequence)>,
    /// The server that is sending the message in chunks, and the bytes received so far.
    pieces: Option<(Peer, Vec<u8>)>,
}

#[derive(Debug)]
struct RepairRequest {
    from: (Peer, u64),
    group: u64,
    sequence: Sequence,
    offset: u64,
    is_urgent: bool,
    /// Set when the message was found to be removed: the end of the removed range, and the leader's
    /// log position at that time.
    removed: Option<(Sequence, Position)>,
}

/// The other replicas of a stream, from which messages can be fetched.
#[derive(Clone, Copy, Debug)]
pub struct Donors<'a> {
    pub servers: &'a [Peer],
    pub known_peers: &'a Peers,
    /// A server that is silent for this long is assumed to lack the message.
    pub patience: Option<Duration>,
}

const ASK_EVERY: Duration = Duration::from_millis(200);
/// After this time, a request is marked as urgent. A replica that may be about to apply the message
/// then stops waiting, and reports that it lacks the message.
const URGENT_AFTER: Duration = Duration::from_secs(10);
/// A repair that gets no response for this long is considered stalled.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// Larger messages are sent in chunks of this size, like snapshots.
const PIECE_BYTES: usize = 256 << 10;
/// Maximum size of the change for one message.
const CHANGE_BYTES_MAX: u64 = trunkline_log::MESSAGE_BYTES_MAX as u64 + (1 << 17);

impl Repair {
    /// Handles a frame that contains a [`RepairStep`]. `log` is `None` while the files are not
    /// open.
    pub fn handle_frame(&mut self, frame: Frame, log: Option<&mut Log>, now: Now) {
        let Body::Repair(sequence, step) = frame.body else {
            unreachable!("the owner has looked at it");
        };
        if let RepairStep::Ask {
            group,
            offset,
            is_urgent,
        } = step
        {
            let is_known = |it: &RepairRequest| {
                (it.from.0, it.sequence, it.offset) == (frame.peer, sequence, offset)
            };
            let removed = self
                .questions
                .iter()
                .find(|it| is_known(it))
                .and_then(|it| it.removed);
            self.questions.retain(|it| it.from.0 != frame.peer);
            self.questions.push(RepairRequest {
                from: (frame.peer, frame.from),
                group,
                sequence,
                offset,
                is_urgent,
                removed,
            });
            return;
        }
        let Some(log) = log else {
            return;
        };
        let is_wanted = log.wanted_message() == Some(sequence);
        let Some(fetch) = self
            .fetch
            .as_mut()
            .filter(|it| is_wanted && it.sequence == sequence)
        else {
            return;
        };
        self.silent.retain(|(peer, _)| *peer != frame.peer);
        match step {
            RepairStep::Removed { end } if end > sequence => {
                log.note_removed(sequence, end);
                self.fetch = None;
            }
            RepairStep::Lacks { end } => fetch.note_lack(frame.peer, end),
            RepairStep::Piece {
                offset,
                length,
                bytes,
            } => {
                let Some(whole) = fetch.add_piece(frame.peer, offset, length, &bytes, now) else {
                    return;
                };
                match Change::read(&mut &whole[..]) {
                    Some(Change::Append(at, message))
                        if at == sequence && log.put_back(at, &message) =>
                    {
                        self.repaired += 1;
                        self.fetch = None;
                    }
                    _ => fetch.note_lack(frame.peer, sequence + 1),
                }
            }
            _ => {}
        }
    }

    /// Requests the next message that the log lacks, or gives up on it.
    pub fn ask(&mut self, log: &mut Log, group: &mut Group, donors: Donors<'_>, now: Now) {
        while let Some(sequence) = log.wanted_message() {
            self.fetch.take_if(|fetch| fetch.sequence != sequence);
            let fetch = self.fetch.get_or_insert_with(|| Fetch {
                sequence,
                since: now,
                ask_at: now,
                lacking: Vec::new(),
                pieces: None,
            });
            let others = donors
                .servers
                .iter()
                .filter(|it| **it != donors.known_peers.me);
            let awaited: Vec<Peer> = others
                .filter(|it| !fetch.is_lacked_by(**it))
                .copied()
                .collect();
            self.silent
                .retain(|(peer, _)| donors.servers.contains(peer));
            for peer in &awaited {
                if self.silent.iter().all(|(other, _)| other != peer) {
                    self.silent.push((*peer, now));
                }
            }
            let is_given_up = |(peer, since): &(Peer, Now)| {
                !awaited.contains(peer) || donors.patience.is_some_and(|it| now.since(*since) >= it)
            };
            if self.silent.iter().all(is_given_up) {
                let ends = fetch.lacking.iter().map(|(_, end)| *end);
                log.give_up(ends.min().unwrap_or(Sequence::MAX));
                self.fetch = None;
                continue;
            }
            if fetch.ask_at <= now {
                fetch.send_questions(
                    &awaited,
                    log.applied().group,
                    group,
                    donors.known_peers,
                    now,
                );
            }
            return log.set_repair_stalled(now.since(fetch.since) >= STALLED_AFTER);
        }
        self.fetch = None;
        log.set_repair_stalled(false);
    }

    /// Responds to those pending requests that the log can serve now. `may_apply` means that the
    /// replica has unapplied entries.
    pub fn answer(&mut self, log: &mut Log, group: &mut Group, may_apply: bool) {
        self.questions.retain_mut(|question| {
            let Some(step) = question.answer(log, may_apply) else {
                return true;
            };
            let (peer, member) = question.from;
            group.send_to(peer, member, Body::Repair(question.sequence, step));
            false
        });
    }

    /// Responds from a log that has lost files, and so cannot distinguish a removed message from a
    /// lost one.
    pub fn answer_with_remains(&mut self, log: &mut Log, group: &mut Group) {
        self.questions.retain_mut(|question| {
            let step = match question.answer(log, false) {
                _ if question.removed.is_some() => RepairStep::Lacks {
                    end: question.sequence + 1,
                },
                Some(step) => step,
                None => return true,
            };
            let (peer, member) = question.from;
            group.send_to(peer, member, Body::Repair(question.sequence, step));
            false
        });
    }

    /// Responds to all pending requests with `RepairStep::Unknown`. For a replica that cannot read
    /// its files.
    pub fn refuse(&mut self, group: &mut Group) {
        for RepairRequest { from, sequence, .. } in self.questions.drain(..) {
            let lacks = RepairStep::Lacks { end: Sequence::MAX };
            group.send_to(from.0, from.1, Body::Repair(sequence, lacks));
        }
    }

    /// Whether a request is waiting for the log's changes to be committed.
    pub fn awaits_commit(&self) -> bool {
        self.questions.iter().any(|it| it.removed.is_some())
    }

    /// Resets the state that is tied to the log, after the log was reopened or has lost leadership.
    pub fn forget_log(&mut self) {
        self.fetch = None;
        self.questions = Vec::new();
    }

    /// If the repair is stalled, returns the message's sequence and the servers that may have it.
    pub fn stalled_at(&self, now: Now) -> Option<(Sequence, Vec<Peer>)> {
        let fetch = self
            .fetch
            .as_ref()
            .filter(|it| now.since(it.since) >= STALLED_AFTER)?;
        let silent = self.silent.iter().map(|(peer, _)| *peer);
        Some((
            fetch.sequence,
            silent.filter(|it| !fetch.is_lacked_by(*it)).collect(),
        ))
    }

    /// Returns the number of messages repaired since the last call.
    pub fn take_repaired(&mut self) -> u64 {
        std::mem::take(&mut self.repaired)
    }

    pub fn is_idle(&self) -> bool {
        self.fetch.is_none() && self.questions.is_empty()
    }

    /// The next time at which [`Repair::ask`] has work, unless a frame arrives first.
    pub fn next_time(&self) -> Now {
        self.fetch.as_ref().map_or(Now::NEVER, |fetch| fetch.ask_at)
    }
}

impl Fetch {
    fn is_lacked_by(&self, peer: Peer) -> bool {
        self.lacking.iter().any(|(other, _)| *other == peer)
    }

    fn note_lack(&mut self, peer: Peer, end: Sequence) {
        self.pieces.take_if(|(sender, _)| *sender == peer);
        if !self.is_lacked_by(peer) {
            self.lacking.push((peer, end.max(self.sequence + 1)));
        }
    }

    /// Adds a chunk, and returns the change once it is complete.
    fn add_piece(
        &mut self,
        peer: Peer,
        offset: u64,
        length: u64,
        bytes: &[u8],
        now: Now,
    ) -> Option<Vec<u8>> {
        let (sender, pieces) = self.pieces.get_or_insert_with(|| (peer, Vec::new()));
        if *sender != peer || offset != pieces.len() as u64 || length > CHANGE_BYTES_MAX {
            return None;
        }
        pieces.extend_from_slice(bytes);
        if (pieces.len() as u64) < length {
            self.since = now;
            self.ask_at = now;
            return None;
        }
        self.pieces.take().map(|(_, whole)| whole)
    }

    fn send_questions(
        &mut self,
        servers: &[Peer],
        files: u64,
        group: &mut Group,
        known_peers: &Peers,
        now: Now,
    ) {
        self.ask_at = now.after(ASK_EVERY);
        let is_urgent = now.since(self.since) >= URGENT_AFTER;
        self.pieces
            .take_if(|(sender, _)| is_urgent || !known_peers.is_up(*sender));
        let (servers, offset) = match &self.pieces {
            Some((sender, pieces)) => (std::slice::from_ref(sender), pieces.len() as u64),
            None => (servers, 0),
        };
        for peer in servers.iter().filter(|it| known_peers.is_up(**it)) {
            let step = RepairStep::Ask {
                group: files,
                offset,
                is_urgent,
            };
            group.send_to(*peer, 0, Body::Repair(self.sequence, step));
        }
    }
}

impl RepairRequest {
    /// Builds the response to this request. Returns `None` if the response is not known yet.
    fn answer(&mut self, log: &mut Log, may_apply: bool) -> Option<RepairStep> {
        let sequence = self.sequence;
        let lacks = |end| Some(RepairStep::Lacks { end });
        if let Some((end, position)) = self.removed {
            let is_committed = log.replication().is_none_or(|it| it.is_committed(position));
            return is_committed.then_some(RepairStep::Removed { end });
        }
        if log.applied().group != self.group || sequence == 0 {
            return lacks(Sequence::MAX);
        }
        if sequence >= log.next_sequence() {
            return lacks(Sequence::MAX).filter(|_| !may_apply || self.is_urgent);
        }
        if log.is_lost(sequence) {
            return lacks(sequence + 1);
        }
        let mut change = Vec::new();
        // The braces make a temporary copy, so that `sequence` is not advanced.
        match log.copy_messages(&mut { sequence }, sequence + 1, usize::MAX, &mut change) {
            Copied::Reading | Copied::More => None,
            Copied::Damaged => lacks(sequence + 1),
            Copied::All if change.is_empty() => {
                self.removed = Some((end_of_removed(log, sequence), log.end()));
                self.answer(log, may_apply)
            }
            Copied::All => {
                let offset =
                    usize::try_from(self.offset).map_or(change.len(), |it| it.min(change.len()));
                Some(RepairStep::Piece {
                    offset: self.offset,
                    length: change.len() as u64,
                    bytes: Bytes::copy_from_slice(
                        &change[offset..change.len().min(offset + PIECE_BYTES)],
                    ),
                })
            }
        }
    }
}

/// The first sequence after `removed` whose message either exists or may be lost.
fn end_of_removed(log: &Log, removed: Sequence) -> Sequence {
    let next = log.next_sequence();
    let lost = log.damage().into_iter().flat_map(|report| &report.lost);
    let lost = lost
        .map(|range| *range.start())
        .filter(|first| *first > removed);
    lost.chain(log.first_in(removed, next - 1))
        .fold(next, Sequence::min)
}
