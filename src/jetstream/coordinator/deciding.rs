//! How the catalog's leader decides, and what it decides about new, changed and deleted streams.
//! *Control path.*
//!
//! It works in *rounds*. A round begins when all entries are applied, so each decision sees the
//! committed catalog. It takes the notes of the servers, or requests up to the first one that
//! changes something.
//!
//! Invariant: no answer leaves before its round is committed, or confirmed by a majority.

use super::gathering::Gathering;
use super::requests::{HELD_BYTES_MAX, HOLD_MAX};
use super::{Coordinator, Network, Seat};
use crate::api::{self, Call, Kind, Success, needs_higher_level};
use crate::catalog::{read, read_new, reservation};
use crate::cluster::is_for_stream;
use crate::cluster::messages::{Asked, Note, Standing};
use crate::cluster::{Assignment, Phase, subjects};
use crate::config::{self, AccountLimits, StreamConfig};
use crate::coordinator::catalog::{Catalog, Draft};
use crate::coordinator::offers::Offers;
use crate::errors::{self, ApiError};
use crate::json::{self, Time};
use crate::patterns::Comparison;
use crate::stream::Request;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::Meter;
use trunkline_base::clock::Now;
use trunkline_consensus::{Peer, majority};

/// What only the catalog's leader has.
#[derive(Debug, Default)]
pub(super) struct Lead {
    term: u64,
    pub(super) since: Time,
    /// Each with the time at which it is given up.
    pub(super) requests: VecDeque<(Asked, Now)>,
    requests_bytes: usize,
    pub(super) notes: Vec<(Peer, Note)>,
    pub(super) offers: Offers,
    pub(super) redefinitions: super::defining::Redefinitions,
    round: Option<Round>,
    /// Requests have had the last round.
    were_requests_last: bool,
    /// Decided requests whose answers wait for their streams.
    awaited: Vec<Awaited>,
    pub(super) gatherings: BTreeMap<u64, Gathering>,
    /// Of streams without a leader, each with the time at which it came.
    pub(super) standings: BTreeMap<u64, BTreeMap<Peer, (Standing, Now)>>,
    /// Since when it has seen streams being created.
    pub(super) creating: BTreeMap<u64, Now>,
    /// Why the leaders of these streams have refused a revision.
    pub(super) refusals: BTreeMap<u64, ApiError>,
    /// Servers have come, gone or changed, so any stream may need something.
    pub(super) must_review: bool,
}

#[derive(Debug)]
struct Round {
    /// The index of its entry, or else the number of its read.
    index: u64,
    read: u64,
    outcomes: Vec<(Asked, Outcome)>,
}

/// What happens about a request when its round is over.
#[derive(Debug)]
pub(super) enum Outcome {
    Answer(Vec<u8>),
    Refuse(ApiError),
    /// Its stream exists, and has no leader at the moment.
    AwaitLeader,
    /// The stream answers when it has confirmed this revision. `true`: the request has made that.
    Show(u64, u64, bool),
    /// The answer leaves when the servers that are up have removed these streams.
    Removal(Vec<u64>, Vec<u8>),
    /// The answer leaves when the stream with this number is adopted.
    Adoption(u64, Vec<u8>),
    Gather(Box<Gathering>),
    /// The leader hands over to this member, if there is one.
    StepDown(Option<u64>, Vec<u8>),
    /// The founder of the stream answers.
    LeftToFounder,
    /// Another change of its stream is under way.
    Later,
}

#[derive(Debug)]
struct Awaited {
    asked: Asked,
    outcome: Outcome,
    until: Now,
}

const REQUESTS_A_ROUND: usize = 32;
/// How long a request waits for its turn, or for its stream.
const WAIT_MAX: Duration = Duration::from_secs(10);

impl Lead {
    /// The streams whose adoption operators wait for: their accounts and their numbers.
    pub(super) fn adoptions(&self) -> impl Iterator<Item = (&str, u64)> {
        self.awaited.iter().filter_map(|one| match one.outcome {
            Outcome::Adoption(number, _) => Some((one.asked.account.as_str(), number)),
            _ => None,
        })
    }
}

impl Catalog {
    /// Checks that no stream of an account has one of these subjects, but the one that has `own`.
    pub(super) fn are_free(
        &mut self,
        account: &str,
        subjects: &[String],
        own: &[String],
        comparison: Comparison<'_>,
    ) -> Result<(), ApiError> {
        let Some(account) = self.accounts.get_mut(account) else {
            return Ok(());
        };
        account.claims.remove(own);
        let result = account.claims.add(subjects, comparison);
        if result.is_ok() {
            account.claims.remove(subjects);
        }
        account.claims.put_back(own);
        result
    }
}

impl Coordinator {
    pub(super) fn enqueue(&mut self, asked: Asked) {
        let lead = self.lead.as_mut().expect("it leads");
        if lead.requests_bytes + asked.bytes() > HELD_BYTES_MAX {
            return self.refuse(asked, errors::STREAM_TOO_MANY_REQUESTS);
        }
        lead.requests_bytes += asked.bytes();
        lead.requests
            .push_back((asked, self.time.now.after(WAIT_MAX)));
    }

    /// Requests that nothing was decided about go to the next leader.
    pub(super) fn end_lead(&mut self) {
        let Some(lead) = self.lead.take() else {
            return;
        };
        let is_read = lead.round.as_ref().is_some_and(|round| round.read > 0);
        for (asked, _) in lead.round.into_iter().flat_map(|round| round.outcomes) {
            // The entry may be committed, or not. Only a creation can be made twice.
            let call = Call::of(asked.subject.as_bytes());
            match is_read || call.is_some_and(|call| call.kind == Kind::StreamCreate) {
                true => self.hold(asked),
                false => self.refuse(asked, errors::CLUSTER_NOT_AVAILABLE),
            }
        }
        for (asked, _) in lead.requests {
            self.hold(asked);
        }
        for Awaited { asked, outcome, .. } in lead.awaited {
            self.conclude(asked, outcome);
        }
        self.servers.beat_soon();
    }

    pub(super) fn run_lead(&mut self, network: &mut dyn Network) {
        let Some(Seat { catalog, replica }) = &self.seat else {
            return;
        };
        let (group, is_ready) = (&replica.group, replica.is_ready_to_lead(&catalog.log));
        let (applied, confirmed) = (catalog.log.applied().index, group.confirmed_read());
        match &mut self.lead {
            Some(lead) if group.is_leader() && lead.term == group.term() => {
                let is_over = |round: &mut Round| round.index <= applied && round.read <= confirmed;
                for (asked, outcome) in lead
                    .round
                    .take_if(is_over)
                    .into_iter()
                    .flat_map(|it| it.outcomes)
                {
                    self.begin_outcome(asked, outcome, network);
                }
            }
            Some(_) => return self.end_lead(),
            None if is_ready => {
                let (term, since) = (group.term(), Time::since_epoch(self.time.wall));
                self.lead = Some(Box::new(Lead {
                    term,
                    since,
                    must_review: true,
                    ..Lead::default()
                }));
                self.servers.beat_soon();
                self.held.retry_soon();
                self.has_work = true;
                self.announce_lead();
            }
            None => return,
        }
        self.review_awaited();
        self.review_gatherings();
        let is_ready = self
            .seat
            .as_ref()
            .is_some_and(|it| it.replica.is_ready_to_lead(&it.catalog.log));
        if is_ready && self.lead.as_ref().is_some_and(|lead| lead.round.is_none()) {
            self.begin_round(network);
        }
    }

    fn begin_round(&mut self, network: &mut dyn Network) {
        let (mut draft, mut outcomes, now) = (Draft::default(), Vec::new(), self.time.now);
        let lead = self.lead.as_mut().expect("it leads");
        let is_turn_of_notes = lead.were_requests_last || lead.requests.is_empty();
        if is_turn_of_notes {
            self.keep_up(&mut draft);
        }
        let is_established = self
            .seat
            .as_ref()
            .is_some_and(|seat| !seat.catalog.servers.is_empty());
        let (has_notes, mut later) = (!draft.is_empty(), Vec::new());
        while draft.is_empty()
            && is_established
            && outcomes.len() < REQUESTS_A_ROUND
            && let Some(lead) = &mut self.lead
            && let Some((asked, until)) = lead.requests.pop_front()
        {
            lead.requests_bytes -= asked.bytes();
            match self.decide(&asked, &mut draft, network) {
                Ok(Outcome::Later) if until > now => later.push((asked, until)),
                Ok(Outcome::Later) => {
                    outcomes.push((asked, Outcome::Refuse(errors::CLUSTER_NOT_AVAILABLE)))
                }
                Ok(outcome) => outcomes.push((asked, outcome)),
                Err(error) => outcomes.push((asked, Outcome::Refuse(error))),
            }
        }
        let (Some(lead), Some(seat)) = (&mut self.lead, &mut self.seat) else {
            return;
        };
        lead.were_requests_last = !has_notes;
        for (asked, until) in later.into_iter().rev() {
            lead.requests_bytes += asked.bytes();
            lead.requests.push_front((asked, until));
        }
        let group = &mut seat.replica.group;
        lead.round = match (draft.is_empty(), outcomes.is_empty()) {
            (true, true) => {
                self.has_work |= !is_turn_of_notes;
                None
            }
            (true, false) => Some(Round {
                index: 0,
                read: group.read(now),
                outcomes,
            }),
            (false, _) => Some(Round {
                index: group.propose(&draft.to_changes(), now),
                read: 0,
                outcomes,
            }),
        };
        // A group of one has confirmed a read at once.
        self.has_work |= lead.round.is_some();
    }

    fn begin_outcome(&mut self, asked: Asked, outcome: Outcome, network: &mut dyn Network) {
        let now = self.time.now;
        let until = match outcome {
            Outcome::Gather(gathering) => return self.begin_gathering(asked, *gathering, network),
            Outcome::Show(..) => now.after(WAIT_MAX + HOLD_MAX),
            Outcome::Removal(..) => now.after(HOLD_MAX),
            Outcome::Adoption(..) => now.after(WAIT_MAX),
            outcome => return self.conclude(asked, outcome),
        };
        self.lead.as_mut().expect("it leads").awaited.push(Awaited {
            asked,
            outcome,
            until,
        });
    }

    fn review_awaited(&mut self) {
        let (Some(lead), Some(seat), now) = (&mut self.lead, &self.seat, self.time.now) else {
            return;
        };
        let streams = &seat.catalog.streams;
        let is_over = |one: &mut Awaited| match &one.outcome {
            Outcome::Show(number, revision, _) => {
                let stream = streams
                    .get(number)
                    .filter(|stream| stream.phase != Phase::Deleted);
                let is_open = |it: &Assignment| {
                    it.phase == Phase::Creating || it.previous.is_some() && it.revision == *revision
                };
                // No new group helps a stream without most of its voters, so its client gets the
                // error before it gives up.
                let is_stuck = |it: &Assignment| {
                    let down = it.voters.iter().filter(|peer| !self.roster.is_up(**peer));
                    !it.is_forced && down.count() >= majority(it.voters.len())
                };
                if stream.is_some_and(|stream| is_stuck(stream)) {
                    one.until = one.until.min(now.after(HOLD_MAX));
                }
                if stream.is_some_and(|stream| is_open(stream)) && one.until > now {
                    return false;
                }
                let late = stream
                    .is_none_or(|stream| is_open(stream))
                    .then_some(errors::CLUSTER_NOT_AVAILABLE);
                if let Some(error) = lead.refusals.remove(number).or(late) {
                    one.outcome = Outcome::Refuse(error);
                }
                true
            }
            Outcome::Removal(numbers, _) => {
                let mut holders = numbers
                    .iter()
                    .filter_map(|it| streams.get(it))
                    .flat_map(|it| &it.holders);
                one.until <= now || !holders.any(|peer| self.roster.is_up(*peer))
            }
            Outcome::Adoption(number, payload) => {
                let mut records = seat.catalog.servers.values();
                one.outcome = if streams.contains_key(number) {
                    Outcome::Answer(payload.clone())
                } else if records.any(|it| it.declined.contains(number)) {
                    // Its name was free, and no creation has come between.
                    Outcome::Refuse(errors::STREAM_SUBJECT_OVERLAP)
                } else {
                    return one.until <= now;
                };
                true
            }
            _ => true,
        };
        for Awaited { asked, outcome, .. } in
            lead.awaited.extract_if(.., is_over).collect::<Vec<_>>()
        {
            self.conclude(asked, outcome);
        }
    }

    fn conclude(&mut self, mut asked: Asked, outcome: Outcome) {
        match outcome {
            Outcome::Answer(payload) | Outcome::Removal(_, payload) => {
                self.answer(asked, payload, false)
            }
            Outcome::Refuse(error) => self.refuse(asked, error),
            Outcome::Adoption(..) => self.refuse(asked, errors::CLUSTER_NOT_AVAILABLE),
            Outcome::StepDown(next, payload) => {
                if let Some((seat, next)) = self.seat.as_mut().zip(next) {
                    seat.replica.group.transfer(next, self.time.now);
                }
                self.answer(asked, payload, false);
            }
            Outcome::Show(_, revision, is_change) => {
                (asked.revision, asked.is_change) = (revision, is_change);
                self.hold_as(asked, true);
            }
            Outcome::AwaitLeader => self.hold_as(asked, true),
            Outcome::LeftToFounder => {}
            Outcome::Gather(_) | Outcome::Later => self.hold(asked),
        }
    }

    /// Decides about a request. It changes `draft` only if it succeeds.
    fn decide(
        &mut self,
        asked: &Asked,
        draft: &mut Draft,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        if needs_higher_level(&asked.headers.0) {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let Some(call) = Call::of(asked.subject.as_bytes()) else {
            return self.decide_for_operator(asked, draft, network);
        };
        let request = Request {
            call,
            reply: &asked.reply.0,
            headers: &asked.headers.0,
            body: &asked.body.0,
        };
        let limits =
            AccountLimits::from_numbers(&asked.limits).ok_or(errors::NOT_ENABLED_FOR_ACCOUNT)?;
        let stream = self.catalog().named(&asked.account, call.stream).cloned();
        let found = || stream.as_deref().ok_or(errors::STREAM_NOT_FOUND);
        // A stream that waits for its adoption is not absent, and no empty one takes its place.
        if stream.is_none() && self.awaits_adoption(&asked.account, call.stream) {
            return Ok(Outcome::Later);
        }
        match call.kind {
            Kind::StreamCreate | Kind::Restore => self.create(asked, &request, &limits, draft),
            Kind::StreamUpdate => self.update(asked, &request, &limits, draft, network),
            Kind::StreamDelete if !json::is_empty(request.body) => Err(errors::NOT_EMPTY_REQUEST),
            Kind::StreamDelete => {
                let stream = found()?;
                draft.put(Assignment {
                    phase: Phase::Deleted,
                    ..stream.clone()
                });
                Ok(Outcome::Removal(
                    vec![stream.number],
                    api::answer(call.answer, Ok(Success::DONE)),
                ))
            }
            Kind::AccountInfo | Kind::StreamNames | Kind::StreamList => {
                self.plan_gathering(asked, &request)
            }
            _ if call.is_adoption() => self.decide_adoption(&asked.account, &call, draft),
            _ if is_for_stream(&call) => found().map(|_| Outcome::AwaitLeader),
            _ => self.decide_about_peers(found()?, &request, draft, network),
        }
    }

    pub(super) fn catalog(&self) -> &Catalog {
        &self.seat.as_ref().expect("the leader has a seat").catalog
    }

    /// Whether a stream has a leader that serves.
    pub(super) fn is_led(&self, stream: &Assignment, network: &mut dyn Network) -> bool {
        network.has_receiver(&subjects::leader(
            self.roster.cluster,
            &stream.account,
            stream.name(),
        ))
    }

    fn check_config(
        &self,
        account: &str,
        config: StreamConfig,
        limits: &AccountLimits,
    ) -> Result<StreamConfig, ApiError> {
        let pedantic = config.pedantic;
        let mut config = config::check(config, limits, &self.setup.server.limits)?;
        let find = |name: &str| Some(&self.catalog().named(account, name)?.config);
        config::check_origins(&mut config, pedantic, find)?;
        Ok(config)
    }

    fn create(
        &mut self,
        asked: &Asked,
        request: &Request<'_>,
        limits: &AccountLimits,
        draft: &mut Draft,
    ) -> Result<Outcome, ApiError> {
        let config = read_new(request, &self.setup.server)?;
        let tier = limits
            .of_replicas(config.num_replicas.min(5))
            .ok_or(errors::NO_LIMITS)?;
        let config = self.check_config(&asked.account, config, &tier)?;
        let is_restore = request.call.kind == Kind::Restore;
        if let Some(existing) = self.catalog().named(&asked.account, &config.name) {
            if is_restore {
                return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
            }
            return match config::is_same(&existing.config, &config) {
                true => Ok(Outcome::Show(existing.number, existing.revision, false)),
                false => Err(errors::STREAM_NAME_IN_USE),
            };
        }
        self.check_account(&asked.account, &config, &tier, &[])?;
        let wanted = self.place(&config, &[], &self.roster.clusters_from(&[asked.origin]))?;
        // Half of all numbers are those of Raft logs.
        let number = (self.rng.next_u64() >> 1).max(2);
        draft.put(Assignment {
            account: asked.account.clone(),
            number,
            created: Time::since_epoch(self.time.wall),
            revision: 1,
            group: u64::from(wanted.len() > 1),
            founder: Some((wanted[0], self.boot_of(wanted[0]))),
            restore_for: is_restore.then(|| asked.reply.clone()),
            active: wanted.clone(),
            holders: wanted.clone(),
            wanted,
            config,
            ..Assignment::default()
        });
        Ok(if is_restore {
            Outcome::LeftToFounder
        } else {
            Outcome::Show(number, 1, true)
        })
    }

    fn update(
        &mut self,
        asked: &Asked,
        request: &Request<'_>,
        limits: &AccountLimits,
        draft: &mut Draft,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let config: StreamConfig = read(request.body, &self.setup.server)?;
        let tier = limits
            .of_replicas(config.num_replicas.min(5))
            .ok_or(errors::NO_LIMITS)?;
        let config = self.check_config(&asked.account, config, &tier)?;
        if config.name != request.call.stream {
            return Err(errors::STREAM_MISMATCH);
        }
        let old = self.catalog().named(&asked.account, &config.name).cloned();
        let old = old.ok_or(errors::STREAM_NOT_FOUND)?;
        let config = config::update(&old.config, config)?;
        if !old.active.iter().any(|peer| self.roster.is_up(*peer)) {
            return Err(errors::STREAM_IS_OFFLINE);
        }
        let is_reshaped = config.num_replicas != old.config.num_replicas
            || config.placement != old.config.placement;
        let can_change = self.is_led(&old, network) || is_reshaped && self.lacks_server(&old);
        if old.previous.is_some() || old.phase != Phase::Ready || !can_change {
            return Ok(Outcome::Later);
        }
        self.check_account(&asked.account, &config, &tier, &old.subjects())?;
        let mut new = self.replace(&old, &config, asked.origin)?;
        (new.previous, new.revision) = (
            Some(std::mem::replace(&mut new.config, config)),
            old.revision + 1,
        );
        let outcome = Outcome::Show(new.number, new.revision, true);
        self.lead
            .as_mut()
            .expect("it leads")
            .refusals
            .remove(&new.number);
        draft.put(new);
        Ok(outcome)
    }

    /// Checks that an account has room for a stream, in the place of the one of its name. `own`
    /// are the subjects of that one. A plain limit counts each replica, and a tier counts one.
    fn check_account(
        &mut self,
        account: &str,
        config: &StreamConfig,
        limits: &AccountLimits,
        own: &[String],
    ) -> Result<(), ApiError> {
        let catalog = &mut self.seat.as_mut().expect("the leader has a seat").catalog;
        let is_counted = |it: &StreamConfig| {
            it.name != config.name && (!limits.is_tier || it.num_replicas == config.num_replicas)
        };
        let others = || {
            catalog
                .of_account(account)
                .map(|stream| &stream.config)
                .filter(|it| is_counted(it))
        };
        let max = StreamConfig::limit(limits.max_streams).filter(|max| *max > 0);
        if max.is_some_and(|max| others().count() as u64 >= max) {
            return Err(errors::MAXIMUM_STREAMS_LIMIT);
        }
        let weigh = |it: &StreamConfig| match limits.is_tier {
            true => reservation(it),
            false => reservation(it).saturating_mul(it.num_replicas.unsigned_abs()),
        };
        let before = catalog
            .named(account, &config.name)
            .map(|old| (weigh(&old.config), old.config.num_replicas));
        let grows = before.is_none_or(|(bytes, replicas)| {
            bytes < weigh(config) || replicas != config.num_replicas
        });
        if grows && (limits.max_memory >= 0 || limits.max_storage >= 0) {
            let reserved = others()
                .filter(|it| it.storage == config.storage)
                .map(weigh);
            let reserved = reserved.fold(0, u64::saturating_add);
            let bytes = weigh(config).max(u64::from(before.is_none()));
            config::check_reservation(limits, config.storage, bytes, reserved, u64::MAX)?;
        }
        catalog.are_free(
            account,
            &config.subjects,
            own,
            Comparison::new(&Meter::default()),
        )
    }
}
