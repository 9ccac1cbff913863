//! Decides whether messages were lost, duplicated, out of order, damaged or unexpected.
//!
//! - The scenario (`scenario::subjects`) determines which subscriber must get which messages.
//! - A damaged delivery cannot be identified, so it offsets one lost message.
//! - A message that its stream never acknowledged may or may not be delivered.
//! - Without verification, only the total message counts are compared.
//!
//! After a failover, the server is only held to what NATS still guarantees:
//!
//! | load | missing | duplicated | out of order |
//! |---|---|---|---|
//! | core NATS | uncertain | failure | uncertain |
//! | consumers without acks | uncertain | allowed | allowed |
//! | consumers with acks | failure | allowed | allowed |
//!
//! A gap that a plain subscriber of core NATS saw before the failover is still a failure.

use super::publisher::PublisherResult;
use super::subject_digest::SubjectDigest;
use super::subscriber::{SubscriberResult, Tracks};
use crate::record::Verdict;
use crate::scenario::{Exchange, Scenario, subjects};
use crate::sequence_set::SequenceSet;
use crate::timeline::Counts;
use crate::verification::{self, GroupTrack};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, SystemTime};

/// Per-client send and receive records of a run, including the warm-up. If publishers and
/// subscribers run in two processes, each stores its evidence in its record.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// The results of each publisher.
    pub(super) sent: Vec<PublisherResult>,
    /// The results of each subscriber.
    pub(super) findings: Vec<SubscriberResult>,
    pub(super) counts: Counts,
    /// Whether all deliveries had time to arrive, so that missing ones count as lost.
    pub(super) is_complete: bool,
    /// When a client first lost its connection.
    #[serde(default)]
    pub(super) disconnected_at: Option<SystemTime>,
}

/// How much later than a gap a disconnection may be seen and still have caused it. This also covers
/// the clocks of two machines.
const DISCONNECT_SLACK: Duration = Duration::from_secs(1);

impl Evidence {
    pub(super) fn merge(mut self, other: Evidence) -> Evidence {
        self.sent.extend(other.sent);
        self.findings.extend(other.findings);
        self.counts += other.counts;
        self.is_complete &= other.is_complete;
        self.record_disconnect(other.disconnected_at);
        self
    }

    pub(super) fn record_disconnect(&mut self, at: Option<SystemTime>) {
        self.disconnected_at = self.disconnected_at.into_iter().chain(at).min();
    }

    /// The messages that plain subscribers were already missing before any connection broke.
    fn lost_before_failover(&self) -> u64 {
        let Some(disconnected_at) = self.disconnected_at else {
            return 0;
        };

        let mut lost = 0;
        for subscriber in &self.findings {
            if let Tracks::Own(tracks) = &subscriber.tracks {
                for track in tracks {
                    lost += track.lost_before(disconnected_at - DISCONNECT_SLACK);
                }
            }
        }
        lost
    }

    /// The errors that publishers can detect without the subscribers.
    pub(super) fn publisher_verdict(&self) -> Verdict {
        let mut verdict = Verdict::default();
        for sent in &self.sent {
            verification::add(&mut verdict, &sent.verdict);
        }
        verdict
    }

    /// The errors in the subscribers' deliveries. Adds a warning for those that a failover excuses.
    pub(super) fn delivery_verdict(
        &self,
        scenario: &Scenario,
        warnings: &mut Vec<String>,
    ) -> Verdict {
        if matches!(scenario.exchange, Exchange::Request { .. }) {
            return Verdict::default();
        }
        let mut verdict = if scenario.verify {
            self.verify(warnings)
        } else {
            self.compare_totals(scenario)
        };
        if !self.counts.has_failover() {
            return verdict;
        }
        let Some(jetstream) = &scenario.jetstream else {
            let unexcused = self.lost_before_failover().min(verdict.lost);
            verdict.uncertain = verdict.lost - unexcused + mem::take(&mut verdict.disordered);
            verdict.lost = unexcused;
            return verdict;
        };
        if !jetstream.is_acknowledged() {
            verdict.uncertain = mem::take(&mut verdict.lost);
        }
        let repeated = mem::take(&mut verdict.duplicated) + mem::take(&mut verdict.disordered);
        if repeated > 0 {
            warnings.push(format!(
                "{repeated} deliveries were repeated or out of order, which JetStream allows after \
                 a failover"
            ));
        }
        verdict
    }

    fn compare_totals(&self, scenario: &Scenario) -> Verdict {
        let published: u64 = self.sent.iter().flat_map(|sent| &sent.of_class).sum();
        let unconfirmed = self.sent.iter().flat_map(|sent| &sent.answered.unconfirmed);
        let unconfirmed: u64 = unconfirmed.map(|(_, set)| set.len()).sum();
        let copies = subjects::deliveries(scenario);
        let required = published.saturating_sub(unconfirmed) * copies;
        let delivered = self.counts.delivered;
        Verdict {
            lost: u64::from(self.is_complete) * required.saturating_sub(delivered),
            duplicated: delivered.saturating_sub(published * copies),
            ..Verdict::default()
        }
    }

    fn verify(&self, warnings: &mut Vec<String>) -> Verdict {
        let sent = SentByClass::new(&self.sent);
        let mut verdict = Verdict::default();
        let mut misdelivered = 0;
        let mut add_receiver = |subtotal: Verdict, class: u32, subjects: SubjectDigest| {
            verification::add(&mut verdict, &subtotal);
            if subtotal.is_clean() && subjects.contradicts(sent.subjects(class)) {
                misdelivered += 1;
            }
        };

        let mut groups: BTreeMap<u32, Group> = BTreeMap::new();
        for subscriber in &self.findings {
            match &subscriber.tracks {
                Tracks::Own(tracks) => {
                    let mut subtotal = Verdict::default();
                    for (publisher, track) in tracks.iter().enumerate() {
                        let (count, unconfirmed) = sent.get(publisher, subscriber.class);
                        let track_verdict =
                            track.verdict_except(count, unconfirmed, self.is_complete);
                        verification::add(&mut subtotal, &track_verdict);
                    }
                    subtotal.unexpected += subscriber.unexpected;
                    add_receiver(
                        with_damage(subtotal, subscriber.damaged),
                        subscriber.class,
                        subscriber.subjects,
                    );
                }
                Tracks::Group(tracks) => {
                    let group = groups.entry(subscriber.group.unwrap_or(0)).or_default();
                    group.merge_member(tracks, subscriber);
                }
            }
        }
        for group in groups.into_values() {
            add_receiver(
                group.verdict(&sent, self.is_complete),
                group.class,
                group.subjects,
            );
        }

        if misdelivered > 0 {
            verdict.unexpected += misdelivered;
            warnings.push(format!(
                "{misdelivered} subscribers or queue groups received a message under another \
                 subject than it was published to"
            ));
        }
        verdict
    }
}

/// The combined results of a queue group's members, or of one consumer's workers.
#[derive(Default)]
struct Group {
    /// The class (group of subjects) that the members subscribe to.
    class: u32,
    tracks: Vec<GroupTrack>,
    /// See [`SubscriberResult::received`].
    received: Vec<SequenceSet>,
    subjects: SubjectDigest,
    damaged: u64,
    unexpected: u64,
}

impl Group {
    fn merge_member(&mut self, tracks: &[GroupTrack], member: &SubscriberResult) {
        self.class = member.class;
        self.tracks.resize(tracks.len(), GroupTrack::default());
        for (merged, track) in self.tracks.iter_mut().zip(tracks) {
            merged.add(track);
        }
        self.received
            .resize(member.received.len(), SequenceSet::default());
        for (merged, received) in self.received.iter_mut().zip(&member.received) {
            **merged |= &**received;
        }
        self.subjects.add(member.subjects);
        self.damaged += member.damaged;
        self.unexpected += member.unexpected;
    }

    fn verdict(&self, sent: &SentByClass<'_>, is_complete: bool) -> Verdict {
        let mut subtotal = Verdict {
            unexpected: self.unexpected,
            ..Verdict::default()
        };
        for (publisher, track) in self.tracks.iter().enumerate() {
            let (count, unconfirmed) = sent.get(publisher, self.class);
            let track_verdict = match self.received.get(publisher) {
                Some(received) => track.exact_verdict(count, received, unconfirmed, is_complete),
                None => track.verdict(count, is_complete),
            };
            verification::add(&mut subtotal, &track_verdict);
        }
        with_damage(subtotal, self.damaged)
    }
}

/// Adds damaged deliveries to the verdict. Each was also counted as lost, so it is subtracted
/// there.
fn with_damage(mut verdict: Verdict, damaged: u64) -> Verdict {
    verdict.lost = verdict.lost.saturating_sub(damaged);
    verdict.damaged += damaged;
    verdict
}

struct SentByClass<'a> {
    by_publisher: BTreeMap<usize, &'a PublisherResult>,
    empty: SequenceSet,
}

impl SentByClass<'_> {
    fn new(sent: &[PublisherResult]) -> SentByClass<'_> {
        let pairs = sent.iter().map(|sent| (usize::from(sent.publisher), sent));
        SentByClass {
            by_publisher: pairs.collect(),
            empty: SequenceSet::default(),
        }
    }

    /// The digest of all publishers' messages in a class.
    fn subjects(&self, class: u32) -> SubjectDigest {
        self.by_publisher
            .values()
            .filter_map(|sent| sent.subjects.get(class as usize).copied())
            .sum()
    }

    /// How many messages a publisher sent in a class, and which of them were not acknowledged.
    fn get(&self, publisher: usize, class: u32) -> (u64, &SequenceSet) {
        let sent = self.by_publisher.get(&publisher);
        let count = sent.and_then(|sent| sent.of_class.get(class as usize));
        let unconfirmed = sent.and_then(|sent| sent.answered.unconfirmed.get(&class));
        (
            count.copied().unwrap_or(0),
            unconfirmed.unwrap_or(&self.empty),
        )
    }
}
