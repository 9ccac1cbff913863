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
use crate::members::MemberAddress;
use crate::peers::{Peer, Peers};
use crate::raft_node::Group;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Change, CopyStatus, Log, Position, Sequence};

/// One replica's repair state, both for its own requests and for those that it serves.
#[derive(Debug, Default)]
pub struct Repair {
    fetch: Option<Fetch>,
    /// Requests from other replicas that are waiting for a read or a commit. At most one per
    /// server.
    requests: Vec<RepairRequest>,
    /// The servers that have not responded, and since when.
    silent_servers: Vec<(Peer, MonoTime)>,
    /// Number of messages repaired since the last call of `take_repaired`.
    repaired_count: u64,
}

/// The request in progress for one message.
#[derive(Debug)]
struct Fetch {
    sequence: Sequence,
    since: MonoTime,
    request_at: MonoTime,
    /// The servers that lack the message, each with the end of the range that it lacks.
    missing_on: BTreeMap<Peer, Sequence>,
    /// The server that is sending the message in chunks, and the bytes received so far.
    partial: Option<(Peer, Vec<u8>)>,
}

#[derive(Debug)]
struct RepairRequest {
    requester: MemberAddress,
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
    pub timeout: Option<Duration>,
}

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// After this time, a request is marked as urgent. A replica that may be about to apply the message
/// then stops waiting, and reports that it lacks the message.
const URGENT_AFTER: Duration = Duration::from_secs(10);
/// A repair that gets no response for this long is considered stalled.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// Larger messages are sent in chunks of this size, like snapshots.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of the change for one message.
const CHANGE_BYTES_MAX: u64 = trunkline_log::MESSAGE_BYTES_MAX as u64 + (1 << 17);

impl Repair {
    /// Handles a frame that contains a [`RepairStep`]. `log` is `None` while the files are not
    /// open.
    pub fn handle_frame(&mut self, frame: Frame, log: Option<&mut Log>, now: MonoTime) {
        let Body::Repair(sequence, step) = frame.body else {
            unreachable!("the owner has looked at it");
        };

        if let RepairStep::Request {
            group,
            offset,
            is_urgent,
        } = step
        {
            // A request replaces the server's previous one. A mere repetition keeps waiting for the
            // same commit.
            let Frame { peer, from: id, .. } = frame;
            let mut removed = None;
            for old in self
                .requests
                .extract_if(.., |old| old.requester.peer == peer)
            {
                if (old.sequence, old.offset) == (sequence, offset) {
                    removed = old.removed;
                }
            }

            self.requests.push(RepairRequest {
                requester: MemberAddress { peer, id },
                group,
                sequence,
                offset,
                is_urgent,
                removed,
            });
        } else if let Some(log) = log
            && log.poll_missing_message() == Some(sequence)
        {
            self.handle_response(frame.peer, sequence, step, log, now);
        }
    }

    /// Handles a response about the message that the log is missing.
    fn handle_response(
        &mut self,
        from: Peer,
        sequence: Sequence,
        step: RepairStep,
        log: &mut Log,
        now: MonoTime,
    ) {
        let fetch = match &mut self.fetch {
            Some(fetch) if fetch.sequence == sequence => fetch,
            _ => return,
        };
        self.silent_servers.retain(|(peer, _)| *peer != from);

        match step {
            RepairStep::Removed { end } if end > sequence => {
                log.mark_removed_elsewhere(sequence, end);
                self.fetch = None;
            }
            RepairStep::Unknown { end } => fetch.record_missing(from, end),
            RepairStep::Chunk {
                offset,
                length,
                bytes,
            } => {
                let Some(change) = fetch.add_chunk(from, offset, length, &bytes, now) else {
                    return;
                };
                if let Some(Change::Append(received, message)) = Change::read(&mut &change[..])
                    && received == sequence
                    && log.restore_message(sequence, &message)
                {
                    self.repaired_count += 1;
                    self.fetch = None;
                } else {
                    fetch.record_missing(from, sequence + 1);
                }
            }
            _ => {}
        }
    }

    /// Requests the next message that the log lacks, or gives up on it.
    pub fn send_requests(
        &mut self,
        log: &mut Log,
        group: &mut Group,
        donors: Donors<'_>,
        now: MonoTime,
    ) {
        while let Some(sequence) = log.poll_missing_message() {
            self.fetch.take_if(|fetch| fetch.sequence != sequence);
            let fetch = self.fetch.get_or_insert_with(|| Fetch {
                sequence,
                since: now,
                request_at: now,
                missing_on: BTreeMap::new(),
                partial: None,
            });

            // The servers that may still have the message count as silent until they respond.
            let known_peers = donors.known_peers;
            let mut pending = donors.servers.to_vec();
            pending.retain(|&peer| peer != known_peers.me && !fetch.is_missing_on(peer));
            let silent = &mut self.silent_servers;
            silent.retain(|(peer, _)| donors.servers.contains(peer));
            for &peer in &pending {
                if silent.iter().all(|(other, _)| *other != peer) {
                    silent.push((peer, now));
                }
            }

            // Give up on the message if none of them is left to wait for.
            let is_hopeless = silent.iter().all(|(peer, since)| {
                let has_timed_out = donors
                    .timeout
                    .is_some_and(|limit| now.since(*since) >= limit);
                has_timed_out || !pending.contains(peer)
            });
            if is_hopeless {
                let end = fetch.missing_on.values().copied().min();
                log.mark_unrecoverable(end.unwrap_or(Sequence::MAX));
                self.fetch = None;
                continue;
            }

            if fetch.request_at <= now {
                fetch.send_request(&pending, log.applied().group, group, known_peers, now);
            }
            return log.set_repair_stalled(now.since(fetch.since) >= STALLED_AFTER);
        }

        self.fetch = None;
        log.set_repair_stalled(false);
    }

    /// Responds to those pending requests that the log can serve now. `may_apply` means that the
    /// replica has unapplied entries.
    pub fn respond(&mut self, log: &mut Log, group: &mut Group, may_apply: bool) {
        self.requests.retain_mut(|request| {
            let Some(step) = request.try_respond(log, may_apply) else {
                return true;
            };
            request.send_response(step, group);
            false
        });
    }

    /// Responds from a log that has lost files, and so cannot distinguish a removed message from a
    /// lost one.
    pub fn respond_from_partial_log(&mut self, log: &mut Log, group: &mut Group) {
        self.requests.retain_mut(|request| {
            let mut step = request.try_respond(log, false);
            if request.removed.is_some() {
                let end = request.sequence + 1;
                step = Some(RepairStep::Unknown { end });
            }

            let Some(step) = step else { return true };
            request.send_response(step, group);
            false
        });
    }

    /// Responds to all pending requests with `RepairStep::Unknown`. For a replica that cannot read
    /// its files.
    pub fn reject(&mut self, group: &mut Group) {
        for request in self.requests.drain(..) {
            request.send_response(RepairStep::Unknown { end: Sequence::MAX }, group);
        }
    }

    /// Whether a request is waiting for the log's changes to be committed.
    pub fn awaits_commit(&self) -> bool {
        self.requests
            .iter()
            .any(|request| request.removed.is_some())
    }

    /// Resets the state that is tied to the log, after the log was reopened or has lost leadership.
    pub fn reset_log_state(&mut self) {
        self.fetch = None;
        self.requests = Vec::new();
    }

    /// If the repair is stalled, returns the message's sequence and the servers that may have it.
    pub fn stalled_at(&self, now: MonoTime) -> Option<(Sequence, Vec<Peer>)> {
        let fetch = self.fetch.as_ref()?;
        if now.since(fetch.since) < STALLED_AFTER {
            return None;
        }

        let silent = self.silent_servers.iter().map(|(peer, _)| *peer);
        let servers = silent.filter(|peer| !fetch.is_missing_on(*peer)).collect();
        Some((fetch.sequence, servers))
    }

    /// Returns the number of messages repaired since the last call.
    pub fn take_repaired(&mut self) -> u64 {
        std::mem::take(&mut self.repaired_count)
    }

    pub fn is_idle(&self) -> bool {
        self.fetch.is_none() && self.requests.is_empty()
    }

    /// The next time at which [`Repair::send_requests`] has work, unless a frame arrives first.
    pub fn next_deadline(&self) -> MonoTime {
        self.fetch
            .as_ref()
            .map_or(MonoTime::NEVER, |fetch| fetch.request_at)
    }
}

impl Fetch {
    fn is_missing_on(&self, peer: Peer) -> bool {
        self.missing_on.contains_key(&peer)
    }

    fn record_missing(&mut self, peer: Peer, end: Sequence) {
        self.partial.take_if(|(sender, _)| *sender == peer);
        let end = end.max(self.sequence + 1);
        self.missing_on.entry(peer).or_insert(end);
    }

    /// Adds a chunk, and returns the change once it is complete.
    fn add_chunk(
        &mut self,
        peer: Peer,
        offset: u64,
        length: u64,
        bytes: &[u8],
        now: MonoTime,
    ) -> Option<Vec<u8>> {
        let (sender, chunks) = self.partial.get_or_insert_with(|| (peer, Vec::new()));
        if *sender != peer || offset != chunks.len() as u64 || length > CHANGE_BYTES_MAX {
            return None;
        }

        chunks.extend_from_slice(bytes);
        if (chunks.len() as u64) < length {
            self.since = now;
            self.request_at = now;
            return None;
        }
        self.partial.take().map(|(_, change_bytes)| change_bytes)
    }

    fn send_request(
        &mut self,
        servers: &[Peer],
        files_group: u64,
        group: &mut Group,
        known_peers: &Peers,
        now: MonoTime,
    ) {
        self.request_at = now.after(REQUEST_INTERVAL);
        let is_urgent = now.since(self.since) >= URGENT_AFTER;

        // Continue with the server that has sent some chunks, unless it is down or too slow.
        self.partial
            .take_if(|(sender, _)| is_urgent || !known_peers.is_up(*sender));
        let (servers, offset) = match &self.partial {
            Some((sender, chunks)) => (std::slice::from_ref(sender), chunks.len() as u64),
            None => (servers, 0),
        };

        for peer in servers.iter().filter(|peer| known_peers.is_up(**peer)) {
            let step = RepairStep::Request {
                group: files_group,
                offset,
                is_urgent,
            };
            group.send_to(*peer, 0, Body::Repair(self.sequence, step));
        }
    }
}

impl RepairRequest {
    fn send_response(&self, step: RepairStep, group: &mut Group) {
        let MemberAddress { peer, id } = self.requester;
        group.send_to(peer, id, Body::Repair(self.sequence, step));
    }

    /// Builds the response to this request. Returns `None` if the response is not known yet.
    fn try_respond(&mut self, log: &mut Log, may_apply: bool) -> Option<RepairStep> {
        let sequence = self.sequence;
        let unknown = |end| Some(RepairStep::Unknown { end });

        // A removal is reported only once it is committed.
        if let Some((end, position)) = self.removed {
            let replication = log.replication();
            let is_committed = replication.is_none_or(|state| state.is_committed(position));
            return is_committed.then_some(RepairStep::Removed { end });
        }

        if log.applied().group != self.group || sequence == 0 {
            return unknown(Sequence::MAX);
        }
        if sequence >= log.next_sequence() {
            // The message may be in an entry that is not applied yet.
            if may_apply && !self.is_urgent {
                return None;
            }
            return unknown(Sequence::MAX);
        }
        if log.is_lost(sequence) {
            return unknown(sequence + 1);
        }

        let mut change = Vec::new();
        let mut cursor = sequence;
        match log.copy_messages(&mut cursor, sequence + 1, usize::MAX, &mut change) {
            CopyStatus::Reading | CopyStatus::More => None,
            CopyStatus::Damaged => unknown(sequence + 1),
            CopyStatus::Done if change.is_empty() => {
                self.removed = Some((end_of_removed(log, sequence), log.end()));
                self.try_respond(log, may_apply)
            }
            CopyStatus::Done => {
                let offset = usize::try_from(self.offset).unwrap_or(usize::MAX);
                let rest = change.get(offset..).unwrap_or_default();
                Some(RepairStep::Chunk {
                    offset: self.offset,
                    length: change.len() as u64,
                    bytes: Bytes::copy_from_slice(&rest[..rest.len().min(CHUNK_BYTES)]),
                })
            }
        }
    }
}

/// The first sequence after `removed` whose message either exists or may be lost.
fn end_of_removed(log: &Log, removed: Sequence) -> Sequence {
    let next = log.next_sequence();
    log.damage()
        .into_iter()
        .flat_map(|report| &report.lost)
        .map(|range| *range.start())
        .filter(|first| *first > removed)
        .chain(log.first_in(removed, next - 1))
        .fold(next, Sequence::min)
}
