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

use super::publisher::Sent;
use super::subscriber::{Findings, Tracks};
use crate::record::Verdict;
use crate::scenario::{Exchange, Scenario, subjects};
use crate::sequence_set::SequenceSet;
use crate::timeline::Counts;
use crate::verification::{self, GroupTrack};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::mem;

/// Per-client send and receive records of a run, including the warm-up. If publishers and
/// subscribers run in two processes, each stores its evidence in its record.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// The results of each publisher.
    pub(super) sent: Vec<Sent>,
    /// The results of each subscriber.
    pub(super) findings: Vec<Findings>,
    pub(super) counts: Counts,
    /// Whether all deliveries had time to arrive, so that missing ones count as lost.
    pub(super) is_complete: bool,
}

impl Evidence {
    pub(super) fn join(mut self, other: Evidence) -> Evidence {
        self.sent.extend(other.sent);
        self.findings.extend(other.findings);
        self.counts += other.counts;
        self.is_complete &= other.is_complete;
        self
    }

    /// The errors that publishers can detect without the subscribers.
    pub(super) fn verdict_of_publishers(&self) -> Verdict {
        let mut verdict = Verdict::default();
        for sent in &self.sent {
            verification::add(&mut verdict, &sent.verdict);
        }
        verdict
    }

    /// The errors in the subscribers' deliveries. Adds a warning for those that a failover excuses.
    pub(super) fn verdict_of_deliveries(
        &self,
        scenario: &Scenario,
        warnings: &mut Vec<String>,
    ) -> Verdict {
        if matches!(scenario.exchange, Exchange::Request { .. }) {
            return Verdict::default();
        }
        let mut verdict = if scenario.verify {
            self.verify()
        } else {
            self.compare_sums(scenario)
        };
        if !self.counts.has_failover() {
            return verdict;
        }
        let Some(jetstream) = &scenario.jetstream else {
            verdict.uncertain = mem::take(&mut verdict.lost) + mem::take(&mut verdict.disordered);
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

    fn compare_sums(&self, scenario: &Scenario) -> Verdict {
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

    fn verify(&self) -> Verdict {
        let sent = SentByClass::new(&self.sent);
        let mut verdict = Verdict::default();
        let mut groups: BTreeMap<u32, Group> = BTreeMap::new();
        for findings in &self.findings {
            match &findings.tracks {
                Tracks::Own(tracks) => {
                    let mut own = Verdict::default();
                    for (publisher, track) in tracks.iter().enumerate() {
                        let (count, optional) = sent.of(publisher, findings.class);
                        let found = track.verdict_except(count, optional, self.is_complete);
                        verification::add(&mut own, &found);
                    }
                    own.unexpected += findings.unexpected;
                    verification::add(&mut verdict, &with_damage(own, findings.damaged));
                }
                Tracks::Group(tracks) => {
                    let group = groups.entry(findings.group.unwrap_or(0)).or_default();
                    group.add(tracks, findings);
                }
            }
        }
        for group in groups.into_values() {
            verification::add(&mut verdict, &group.verdict(&sent, self.is_complete));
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
    /// See [`Findings::received`].
    received: Vec<SequenceSet>,
    damaged: u64,
    unexpected: u64,
}

impl Group {
    fn add(&mut self, tracks: &[GroupTrack], member: &Findings) {
        self.class = member.class;
        self.tracks.resize(tracks.len(), GroupTrack::default());
        for (own, track) in self.tracks.iter_mut().zip(tracks) {
            own.add(track);
        }
        self.received
            .resize(member.received.len(), SequenceSet::default());
        for (own, received) in self.received.iter_mut().zip(&member.received) {
            **own |= &**received;
        }
        self.damaged += member.damaged;
        self.unexpected += member.unexpected;
    }

    fn verdict(&self, sent: &SentByClass<'_>, is_complete: bool) -> Verdict {
        let mut own = Verdict {
            unexpected: self.unexpected,
            ..Verdict::default()
        };
        for (publisher, track) in self.tracks.iter().enumerate() {
            let (count, optional) = sent.of(publisher, self.class);
            let found = match self.received.get(publisher) {
                Some(received) => track.exact_verdict(count, received, optional, is_complete),
                None => track.verdict(count, is_complete),
            };
            verification::add(&mut own, &found);
        }
        with_damage(own, self.damaged)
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
    of_publisher: BTreeMap<usize, &'a Sent>,
    none: SequenceSet,
}

impl SentByClass<'_> {
    fn new(sent: &[Sent]) -> SentByClass<'_> {
        let pairs = sent.iter().map(|sent| (usize::from(sent.publisher), sent));
        SentByClass {
            of_publisher: pairs.collect(),
            none: SequenceSet::default(),
        }
    }

    /// How many messages a publisher sent in a class, and which of them were not acknowledged.
    fn of(&self, publisher: usize, class: u32) -> (u64, &SequenceSet) {
        let sent = self.of_publisher.get(&publisher);
        let count = sent.and_then(|sent| sent.of_class.get(class as usize));
        let unconfirmed = sent.and_then(|sent| sent.answered.unconfirmed.get(&class));
        (
            count.copied().unwrap_or(0),
            unconfirmed.unwrap_or(&self.none),
        )
    }
}
