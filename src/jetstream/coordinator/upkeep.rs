//! What the catalog's leader does without a request: about the notes of servers, and about servers
//! that come and go. *Control path.*

use super::Coordinator;
use crate::cluster::messages::{Note, Standing};
use crate::cluster::{Assignment, Phase};
use crate::coordinator::catalog::{Draft, ServerRecord};
use crate::coordinator::offers;
use crate::coordinator::restart::{self, Step, Verdict};
use crate::patterns::Comparison;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::Meter;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;

/// Notes that wait. Servers repeat those that are dropped.
const NOTES_MAX: usize = 1 << 16;
/// Streams that one round changes.
const CHANGES_A_ROUND: usize = 256;
/// A replica without a leader repeats its standing each second.
const STANDING_FOR: Duration = Duration::from_millis(2500);
const CREATION_MAX: Duration = Duration::from_secs(10);
/// A group begins anew without a server after this silence. That server then needs a new copy.
const RETURN_WITHIN: Duration = Duration::from_secs(3);

impl Coordinator {
    pub(super) fn take_notes(&mut self, from: Peer, notes: Vec<Note>) {
        if let Some(lead) = self
            .lead
            .as_mut()
            .filter(|lead| lead.notes.len() < NOTES_MAX)
        {
            lead.notes
                .extend(notes.into_iter().map(|note| (from, note)));
        }
    }

    /// Adds to a round what is due.
    pub(super) fn keep_up(&mut self, draft: &mut Draft) {
        self.admit_servers(draft);
        if !draft.is_empty() || self.catalog().servers.is_empty() {
            return;
        }
        self.review_offers();
        let (lead, now) = (self.lead.as_mut().expect("it leads"), self.time.now);
        lead.standings.retain(|_, all| {
            all.retain(|_, (_, at)| now.since(*at) < STANDING_FOR);
            !all.is_empty()
        });
        let count = lead.notes.len().min(CHANGES_A_ROUND);
        let notes: Vec<_> = lead.notes.drain(..count).collect();
        self.has_work |= !lead.notes.is_empty();
        for (from, note) in notes {
            self.follow_note(from, note, draft);
        }
        self.watch_founders(draft);
        let lead = self.lead.as_mut().expect("it leads");
        if draft.is_empty() && std::mem::take(&mut lead.must_review) {
            self.review_streams(draft);
        }
        self.draft_definitions(draft);
    }

    fn admit_servers(&mut self, draft: &mut Draft) {
        let (seat, now) = (
            self.seat.as_ref().expect("the leader has a seat"),
            self.time.now,
        );
        let (records, group) = (&seat.catalog.servers, &seat.replica.group);
        let has_entries =
            |id: u64| id == group.identity().member || group.progress(id, now).matched > 1;
        let founders = group
            .members()
            .voters()
            .filter(|voter| has_entries(voter.id));
        if records.is_empty() && !self.may_found(founders.map(|voter| voter.peer)) {
            return;
        }
        for (peer, server) in self
            .roster
            .servers
            .iter()
            .filter(|(_, server)| server.is_up)
        {
            // A dismissed server comes back with its next start.
            let is_back =
                |record: &ServerRecord| record.dismissed.is_some_and(|boot| boot != server.boot);
            if records.get(peer).is_none_or(is_back) {
                draft.servers.insert(
                    *peer,
                    ServerRecord {
                        name: server.name.clone(),
                        cluster_name: server.cluster_name.clone(),
                        declined: records
                            .get(peer)
                            .map(|it| it.declined.clone())
                            .unwrap_or_default(),
                        ..ServerRecord::default()
                    },
                );
            } else if let Some(record) = records.get(peer)
                && record.cluster_name != server.cluster_name
                && !server.cluster_name.is_empty()
            {
                let mut record = record.clone();
                record.cluster_name.clone_from(&server.cluster_name);
                draft.servers.insert(*peer, record);
            }
        }
        // A founder whose beats have not come yet is no stranger to be removed from the group.
        if records.is_empty() {
            for member in &group.members().0 {
                let name = self
                    .servers
                    .heard
                    .get(&member.peer)
                    .map(|one| one.beat.name.clone());
                let name = name.unwrap_or_else(|| self.roster.name(member.peer));
                draft
                    .servers
                    .entry(member.peer)
                    .or_insert_with(|| ServerRecord {
                        name,
                        ..ServerRecord::default()
                    });
            }
        }
    }

    /// A stream as the round has it so far.
    fn drafted<'a>(&'a self, number: u64, draft: &'a Draft) -> Option<&'a Assignment> {
        draft
            .streams
            .get(&number)
            .or_else(|| self.catalog().streams.get(&number).map(|it| &**it))
    }

    fn follow_note(&mut self, from: Peer, note: Note, draft: &mut Draft) {
        let new = match note {
            Note::Report(report) => {
                let new = self
                    .drafted(report.number, draft)
                    .and_then(|it| it.after(&report));
                let lead = self.lead.as_mut().expect("it leads");
                lead.standings.remove(&report.number);
                lead.refusals.extend(
                    report
                        .refusal
                        .filter(|_| new.is_some())
                        .map(|it| (report.number, it)),
                );
                new
            }
            Note::Gone(number) => {
                let stream = self.drafted(number, draft);
                stream
                    .filter(|it| it.holders.contains(&from) && !it.is_active_on(from))
                    .map(|it| {
                        let holders = it
                            .holders
                            .iter()
                            .copied()
                            .filter(|peer| *peer != from)
                            .collect();
                        Assignment {
                            holders,
                            ..it.clone()
                        }
                    })
            }
            Note::Decline(number) => {
                let record = draft
                    .servers
                    .get(&from)
                    .or_else(|| self.catalog().servers.get(&from));
                if let Some(mut record) =
                    record.filter(|it| !it.declined.contains(&number)).cloned()
                {
                    record.declined.push(number);
                    draft.servers.insert(from, record);
                }
                None
            }
            Note::Standing(standing) => self.follow_standing(from, standing, draft),
            Note::Adopt(stream) => self.follow_offer(from, *stream, draft),
        };
        new.into_iter().for_each(|new| draft.put(new));
    }

    /// How long this server has led the catalog.
    fn led_for(&self) -> Duration {
        let since = self.lead.as_ref().map(|it| it.since.nanos().unsigned_abs());
        Duration::from_nanos(since.map_or(0, |since| self.time.wall.saturating_sub(since)))
    }

    /// Whether an account may be about to get a stream by adoption: that of this name, or any one
    /// while the leader is new or an operator waits for it.
    pub(super) fn awaits_adoption(&self, account: &str, name: &str) -> bool {
        let lead = self.lead.as_deref().expect("it leads");
        let has_offers =
            || self.own_offers() > 0 || self.servers.up().any(|(_, beat)| beat.offers > 0);
        lead.offers.has(account, name)
            || lead.adoptions().any(|(other, _)| other == account)
            || self.led_for() < offers::OFFER_FOR && has_offers()
    }

    fn review_offers(&mut self) {
        if self.lead.as_ref().is_none_or(|lead| lead.offers.is_empty()) {
            return;
        }
        // One that has no cluster is about to join this one.
        let others = self.servers.up();
        let others = others.filter(|(_, beat)| [0, self.roster.cluster].contains(&beat.cluster));
        let mut up: Vec<_> = others.map(|(peer, beat)| (peer, beat.offers)).collect();
        up.push((self.roster.me, self.own_offers()));
        let expected = self.servers_expected();
        let lead = self.lead.as_mut().expect("it leads");
        lead.offers.review(&up, expected, self.time.now);
    }

    fn follow_offer(
        &mut self,
        from: Peer,
        stream: Assignment,
        draft: &Draft,
    ) -> Option<Assignment> {
        let (name, account, meter) = (stream.name(), &stream.account, Meter::default());
        let catalog = &mut self.seat.as_mut()?.catalog;
        let mut drafted = draft.streams.values().filter(|it| it.account == *account);
        let subjects = &stream.config.subjects;
        let is_free = !catalog.streams.contains_key(&stream.number)
            && !draft.streams.contains_key(&stream.number)
            && catalog.named(account, name).is_none()
            && !drafted.clone().any(|it| it.name() == name)
            && catalog
                .are_free(account, subjects, &[], Comparison::unlimited(&meter))
                .is_ok();
        if !is_free || stream.wanted != [from] {
            return None;
        }
        let lead = self.lead.as_mut()?;
        let is_ordered = lead.adoptions().any(|(_, number)| number == stream.number);
        let offers = &mut lead.offers;
        let is_first = offers.is_empty();
        offers.add(from, &stream, self.time.now);
        // Two offers of one round could clash. The later one is made again.
        let is_taken =
            drafted.all(|it| it.wanted == [from]) && (is_ordered || offers.take(from, &stream));
        if is_taken {
            offers.close(&stream);
            let (server, last) = (self.roster.name(from), stream.adopted_at.unwrap_or(0));
            let text = format!(
                "Stream {name:?} of account {account:?} is adopted from server {server:?}, with \
                 the last sequence {last}"
            );
            self.log(Level::Info, text);
        } else if is_first {
            let text = format!(
                "Streams are adopted when all configured servers have offered theirs, or in {} s",
                offers::WAIT_MAX.as_secs()
            );
            self.log(Level::Info, text);
        }
        is_taken.then_some(stream)
    }

    fn follow_standing(
        &mut self,
        from: Peer,
        standing: Standing,
        draft: &Draft,
    ) -> Option<Assignment> {
        let stream = self.drafted(standing.number, draft)?.clone();
        let knows = (stream.revision, stream.group);
        if standing.knows != knows || stream.founder.is_some() || !stream.is_active_on(from) {
            return None;
        }
        let all = self
            .lead
            .as_mut()?
            .standings
            .entry(stream.number)
            .or_default();
        all.insert(from, (standing, self.time.now));
        let heard = all.iter().filter(|(_, (it, _))| it.knows == knows);
        let heard: BTreeMap<Peer, Standing> =
            heard.map(|(peer, (it, _))| (*peer, it.clone())).collect();
        let (name, account) = (stream.name(), &stream.account);
        let step = match restart::judge(&stream, &heard) {
            Verdict::Wait => restart::without_absent(&stream, &heard, |it| self.may_return(it))?,
            Verdict::NeedsOperator => {
                self.warn_once(&format!(
                    "Stream {name:?} of account {account:?} has lost data on a majority of its \
                     replicas, and waits. To go on with what is left, remove one of its peers"
                ));
                return None;
            }
            Verdict::Found(founder, group) => Step::Found(founder, group),
        };
        self.lead.as_mut()?.standings.remove(&stream.number);
        Some(match step {
            Step::Close => Assignment {
                phase: Phase::Restarting,
                closed_group: Some(stream.group),
                group: stream.group + 1,
                ..stream
            },
            Step::Found(founder, group) => {
                let server = self.roster.name(founder);
                let text = format!(
                    "Stream {name:?} of account {account:?} goes on from its replica on {server:?}"
                );
                self.log(Level::Warn, text);
                Assignment {
                    phase: Phase::Restarting,
                    committed: 0,
                    group,
                    founder: Some((founder, self.boot_of(founder))),
                    ..stream
                }
            }
        })
    }

    /// Whether a server is up, or has only just gone.
    fn may_return(&self, server: Peer) -> bool {
        let heard = self.servers.heard.get(&server);
        let silence = heard.map_or_else(|| self.led_for(), |one| self.time.now.since(one.at));
        self.roster.is_up(server) || silence < RETURN_WITHIN
    }

    /// Gives up the founders that have failed. No client has heard of a stream that is created.
    fn watch_founders(&mut self, draft: &mut Draft) {
        let (Some(lead), Some(seat), now) = (&mut self.lead, &self.seat, self.time.now) else {
            return;
        };
        lead.creating
            .retain(|number, _| seat.catalog.unfounded.contains(number));
        for stream in seat
            .catalog
            .unfounded
            .iter()
            .filter_map(|it| seat.catalog.streams.get(it))
        {
            let Some((founder, boot)) = stream
                .founder
                .filter(|_| !draft.streams.contains_key(&stream.number))
            else {
                continue;
            };
            let server = self
                .roster
                .servers
                .get(&founder)
                .filter(|server| server.is_up);
            let has_restarted = server.is_some_and(|server| server.boot != boot);
            let since = *lead.creating.entry(stream.number).or_insert(now);
            let is_late = now.since(since) > CREATION_MAX && stream.restore_for.is_none();
            if stream.phase == Phase::Creating && (has_restarted || server.is_none() || is_late) {
                draft.put(Assignment {
                    phase: Phase::Deleted,
                    ..(**stream).clone()
                });
            } else if has_restarted {
                draft.put(Assignment {
                    founder: None,
                    ..(**stream).clone()
                });
            }
        }
    }

    /// Moves streams off dismissed servers, and gives those that lack replicas further servers.
    fn review_streams(&mut self, draft: &mut Draft) {
        let catalog = self.catalog();
        let record = |peer: &Peer| {
            catalog
                .servers
                .get(peer)
                .filter(|it| it.dismissed.is_some())
        };
        let is_gone =
            |peer: &Peer| record(peer).is_some_and(|it| it.is_removed) && !self.roster.is_up(*peer);
        let mut has_placed = false;
        for stream in catalog.streams.values() {
            let dismissed = stream
                .wanted
                .iter()
                .find(|peer| record(peer).is_some())
                .copied();
            let mut new = None;
            if stream
                .holders
                .iter()
                .any(|peer| is_gone(peer) && !stream.is_active_on(*peer))
            {
                let holders = stream
                    .holders
                    .iter()
                    .copied()
                    .filter(|it| !is_gone(it) || stream.is_active_on(*it));
                new = Some(Assignment {
                    holders: holders.collect(),
                    ..(**stream).clone()
                });
            } else if matches!(stream.phase, Phase::Creating | Phase::Deleted) || has_placed {
                continue;
            } else if let Some(peer) = dismissed {
                new = self.take_off(stream, peer, is_gone(&peer));
                // The loads of the servers count each placement only when it is committed.
                has_placed = new.is_some() && draft.streams.len() >= 16;
            } else if stream.wanted.len() < stream.replicas() {
                let (kept, own) = (&stream.wanted, self.roster.cluster_of(&stream.wanted));
                new = self
                    .place_some(&stream.config, kept.len() + 1, kept, &[], &[own])
                    .ok()
                    .map(|wanted| {
                        let mut new = (**stream).clone();
                        new.move_to(wanted, |peer| self.boot_of(peer));
                        new
                    });
            }
            new.into_iter().for_each(|new| draft.put(new));
            if draft.streams.len() >= CHANGES_A_ROUND {
                break;
            }
        }
        self.lead.as_mut().expect("it leads").must_review = !draft.is_empty();
    }

    /// A stream without a dismissed server, with fewer replicas if no other server suits. `None` if
    /// its only replica is there, and cannot be copied.
    pub(super) fn take_off(
        &self,
        stream: &Assignment,
        peer: Peer,
        is_gone: bool,
    ) -> Option<Assignment> {
        if stream.active == [peer] && !self.roster.is_up(peer) {
            return None;
        }
        let mut new = self
            .without(stream, &stream.config, peer)
            .ok()
            .or_else(|| {
                let mut new = stream.clone();
                let kept = stream
                    .wanted
                    .iter()
                    .copied()
                    .filter(|it| *it != peer)
                    .collect();
                new.move_to(kept, |peer| self.boot_of(peer));
                (!new.wanted.is_empty()).then_some(new)
            })?;
        if is_gone {
            new.founder = new.founder.filter(|(founder, _)| *founder != peer);
            new.is_forced = true;
        }
        Some(new)
    }
}
