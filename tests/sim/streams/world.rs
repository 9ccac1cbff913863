//! The run: clients, shards and disks act in random order, and now and then the server ends. Each
//! round comes to rest and is checked.

use super::client::{Client, OTHERS, Request};
use super::consumer::Consumer;
use super::disks::{End, Stall};
use super::flood::Flood;
use super::key_order::workers::Workers;
use super::ledger::{Ledger, Removed};
use super::mutant::Mutant;
use super::other::Other;
use super::picture::Picture;
use super::plan::{Plan, Policy};
use super::rules::{Checked, Rule, broken};
use super::server::{Server, wall_clock};
use super::work::Work;
use crate::chance::{Rngs, chance, pick, range};
use crate::settings::options_with_streams;
use std::time::Duration;
use trunkline::base::keyed;
use trunkline::model::Durability;

#[derive(Debug)]
pub(super) struct World {
    pub(super) mutant: Mutant,
    pub(super) rngs: Rngs,
    pub(super) server: Server,
    pub(super) clients: Vec<Client>,
    pub(super) ledger: Ledger,
    pub(super) others: [Other; OTHERS],
    /// The last description that a client has asked for, and the last one that was confirmed.
    pub(super) described: u32,
    pub(super) described_at_least: u32,
    pub(super) is_describing: bool,
    pub(super) picture: Picture,
    pub(super) flood: Flood,
    /// In a run of `key_order`, the clients act for these alone.
    pub(super) workers: Option<Workers>,
    /// Clients only finish what they have begun.
    pub(super) is_resting: bool,
    pub(super) is_traced: bool,
    /// What the wall clock shows, in seconds.
    wall: u64,
    /// The last start has left out a stream, and said so.
    has_left_out: bool,
    work: Work,
}

/// A round that takes longer to come to rest hangs.
const REST_STEPS_MAX: u32 = 100_000;

/// While all rests, the time goes on in such steps.
const PAUSE: Duration = Duration::from_millis(50);

/// After so many pauses, the progress of consumers is on the disk.
const PAUSES: u32 = 8;

/// A request without an answer for so many pauses never gets one. After a fault, the server waits
/// for a second.
const PAUSES_MAX: u32 = 200;

/// Longer than the rest of a run.
const AGE_MAX: Duration = Duration::from_secs(5 * 3600);

/// How often a consumer is asked for the rest of its messages.
const DRAINS_MAX: u32 = 200;

impl World {
    pub(super) fn new(seed: u64, mutant: Mutant) -> World {
        let is_written = mutant == Mutant::None && seed % 4 == 3;
        World::with(seed, mutant, |plan| Plan { is_written, ..plan })
    }

    /// A world with a stream in files, whose plan `focus` has changed.
    pub(super) fn focused(seed: u64, focus: fn(Plan) -> Plan) -> World {
        World::with(seed, Mutant::None, |plan| Plan {
            is_file: true,
            ..focus(Plan {
                floods: false,
                ..plan
            })
        })
    }

    fn with(seed: u64, mutant: Mutant, change: impl FnOnce(Plan) -> Plan) -> World {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let plan = change(Plan::new(&mut rngs.faults, mutant));
        let clients = (0..plan.clients).map(|_| Client::default()).collect();
        let mut options = options_with_streams(plan.cache_bytes_max);
        if let Some(jetstream) = options.jetstream.as_mut().filter(|_| plan.is_written) {
            jetstream.durability = Some(Durability::Written);
        }
        let server = Server::new(rngs.faults.next_u64(), mutant, &options);
        World {
            mutant,
            server,
            rngs,
            clients,
            ledger: Ledger::new(plan),
            others: [Other::default(); OTHERS],
            described: 0,
            described_at_least: 0,
            is_describing: false,
            picture: Picture::default(),
            flood: Flood::default(),
            workers: None,
            is_resting: false,
            is_traced: std::env::var("SIM_TRACE").is_ok(),
            wall: 1_700_000_000,
            has_left_out: false,
            work: Work::default(),
        }
    }

    pub(super) fn plan(&self) -> &Plan {
        &self.ledger.plan
    }

    pub(super) fn run(&mut self) -> Checked<Work> {
        self.begin_server()?;
        for client in 0..self.clients.len() {
            self.come_back(client);
        }
        // The order of creation decides on the shards.
        let place = self.rngs.workload.below(self.ledger.plan.neighbours + 1);
        for at in 0..=self.plan().neighbours {
            match at == place {
                true => self.ask(
                    0,
                    "STREAM.CREATE.S",
                    &self.plan().stream(0),
                    Request::Create,
                ),
                false => self.create_neighbour(),
            }
        }
        self.come_to_rest()?;
        for _ in 0..range(&mut self.rngs.workload, 0, 4) {
            self.create_consumer(0);
        }
        if chance(&mut self.rngs.faults, 80) {
            self.come_to_rest()?;
        }
        for _ in 0..self.plan().rounds {
            self.is_resting = false;
            self.server.disks.lies = self.plan().lies;
            for _ in 0..self.plan().operations * 5 {
                self.step()?;
            }
            self.look()?;
            if self.plan().is_file && chance(&mut self.rngs.faults, 50) {
                self.restart_at_rest()?;
            }
        }
        if self.plan().floods {
            self.flood()?;
        }
        if self.plan().expires && self.plan().flips == 0 && !self.ledger.is_damaged {
            self.expire()?;
        }
        if self.plan().flips > 0 && !self.ledger.is_damaged {
            self.damage()?;
        } else {
            self.drain()?;
            self.check_cache()?;
        }
        self.work.add_all(&self.ledger);
        self.work.moves = self.server.host.moves;
        self.work.flooded = self.flood.acknowledged();
        self.work.flood_refusals = self.flood.refused;
        self.work.disks = self.server.disks.counts;
        Ok(self.work)
    }

    pub(super) fn step(&mut self) -> Checked {
        self.ledger.step += 1;
        let micros = match chance(&mut self.rngs.clock, 3) {
            true => range(&mut self.rngs.clock, 500, 10_000),
            false => range(&mut self.rngs.clock, 1, 60),
        };
        self.wait(Duration::from_micros(micros.into()));
        let count = u32::try_from(self.clients.len()).expect("few clients");
        let client = self.rngs.schedule.below(count) as usize;
        if self.rngs.faults.below(1_000) < self.plan().crashes {
            let how = match self.rngs.faults.below(100) {
                0..60 => End::PowerCut,
                60..85 => End::Killed,
                _ => End::Stopped,
            };
            return self.restart(how);
        }
        if chance(&mut self.rngs.moves, self.ledger.plan.moves) {
            self.server.host.perhaps_move(client, &mut self.rngs);
        }
        if self.rngs.faults.below(100) == 0 {
            self.change_disks();
            self.perhaps_set_clock();
        }
        if chance(&mut self.rngs.schedule, self.ledger.plan.disk_speed) {
            self.server.work_on_disk();
        }
        match self.rngs.schedule.below(100) {
            0..50 => self.server.some_turn(self.ledger.now, &mut self.rngs),
            50..80 => self.listen(client)?,
            _ => self.act(client),
        }
        self.check_ledgers()
    }

    /// The disks are ill, slow or well for a while.
    fn change_disks(&mut self) {
        let (plan, rng, disks) = (
            &self.ledger.plan,
            &mut self.rngs.faults,
            &mut self.server.disks,
        );
        disks.failures = if chance(rng, 40) { plan.failures } else { 0 };
        let stalls = [
            None,
            None,
            Some(Stall::Reads),
            Some(Stall::Reads),
            Some(Stall::All),
        ];
        disks.stall(pick(rng, &stalls).filter(|_| plan.has_stalls));
        if chance(rng, 30) {
            disks.spoil_indexes(plan.spoils);
        }
    }

    fn perhaps_set_clock(&mut self) {
        if self.plan().has_clock_steps {
            // Ten minutes back or forth.
            self.wall += u64::from(self.rngs.clock.below(1_200));
            self.wall -= 600;
            let wall = wall_clock(self.wall, self.ledger.now);
            self.server.host.set_wall_clock(wall);
        }
    }

    pub(super) fn begin_server(&mut self) -> Checked {
        let (wall, now) = (wall_clock(self.wall, self.ledger.now), self.ledger.now);
        // The power may also go while the server begins.
        let crashes = if self.plan().crashes > 0 { 20 } else { 0 };
        let refused = self.server.begin(wall, now, crashes, &mut self.rngs);
        self.has_left_out = !refused.is_empty();
        match refused.first().filter(|_| !self.ledger.is_damaged) {
            Some(refused) => broken(Rule::Changes, refused),
            None => Ok(()),
        }
    }

    /// The server ends and begins again, and all clients come back.
    pub(super) fn restart(&mut self, how: End) -> Checked {
        let how = match how {
            End::PowerCut if self.plan().is_written => End::Killed,
            how => how,
        };
        self.server.end(how, self.ledger.now, &mut self.rngs);
        if how == End::Stopped
            && self.is_resting
            && !self.ledger.is_damaged
            && let Some(text) = self.server.disks.ahead_of_its_checkpoint()
        {
            return broken(Rule::Checkpointed, text);
        }
        self.server.disks.spoil_indexes(self.ledger.plan.spoils);
        self.server.disks.spoil_checkpoints(self.ledger.plan.spoils);
        self.work.stops += u64::from(how == End::Stopped);
        self.work.restarts += 1;
        self.work.power_cuts += u64::from(how == End::PowerCut);
        // What the kernel has sent may still arrive, or a part of it.
        for client in 0..self.clients.len() {
            let heard = &mut self.server.host.sockets[client].to_client;
            if chance(&mut self.rngs.kernel, 30) {
                let count = u32::try_from(heard.len()).expect("short texts");
                heard.truncate(self.rngs.kernel.below(count + 1) as usize);
            }
            self.listen(client)?;
        }
        if !self.is_resting {
            self.ledger.consumers.iter_mut().for_each(Consumer::crashed);
        }
        self.ledger.restarted();
        // With crashes, the power may also go while the server begins.
        let may_lose_power = how == End::PowerCut || self.plan().crashes > 0;
        if may_lose_power && self.plan().lies > 0 && self.mutant == Mutant::None {
            self.ledger.is_damaged = true;
        }
        self.begin_server()?;
        for client in 0..self.clients.len() {
            self.come_back(client);
        }
        Ok(())
    }

    /// What has come to rest is on the disk, so the next server must show the same.
    fn restart_at_rest(&mut self) -> Checked {
        let before = self.picture.clone();
        let how = *pick(&mut self.rngs.faults, &[End::PowerCut, End::Stopped]);
        if how == End::Stopped {
            for consumer in &mut self.ledger.consumers {
                consumer.losses.mark_stored();
            }
        }
        self.restart(how)?;
        self.look()?;
        // The wait for an ack outlasts a restart as a date. If the clock was set forward since, it
        // is over, and the message is delivered again or given up.
        let awaits_ack = before.consumers.values().any(|one| one.ack_pending > 0);
        let may_go_on = awaits_ack && self.plan().has_clock_steps;
        if !self.picture.is_same(&before) && !self.ledger.is_damaged && !may_go_on {
            let text = format!("before the restart {before:?}\nthen {:?}", self.picture);
            return broken(Rule::Changes, text);
        }
        Ok(())
    }

    /// Runs until only the time can bring something new, and that is far away.
    pub(super) fn come_to_rest(&mut self) -> Checked {
        self.is_resting = true;
        self.server.disks.failures = 0;
        self.server.disks.stall(None);
        self.settle_all();
        let (mut idle, mut pauses) = (0, 0);
        for _ in 0..REST_STEPS_MAX {
            self.ledger.step += 1;
            self.server.all_turns(self.ledger.now, &mut self.rngs);
            for _ in 0..4 {
                self.server.work_on_disk();
            }
            for client in 0..self.clients.len() {
                self.listen(client)?;
            }
            self.check_ledgers()?;
            let is_quiet = self.server.is_quiet();
            if !is_quiet || self.server.host.is_due(self.ledger.now) {
                idle = if is_quiet { idle } else { 0 };
                self.wait(Duration::from_micros(20));
                continue;
            }
            (idle, pauses) = (idle + 1, pauses + 1);
            let mut clients = self.clients.iter().enumerate();
            let waiting = clients.find(|(_, client)| !client.requests.is_empty());
            match waiting {
                None if idle > PAUSES => {
                    self.ledger.consumers.iter_mut().for_each(Consumer::rested);
                    return Ok(());
                }
                Some((client, Client { requests, .. })) if pauses > PAUSES_MAX => {
                    let text = format!("client {client} gets no answer to {requests:?}");
                    return broken(Rule::Answers, text);
                }
                _ => self.wait(PAUSE),
            }
        }
        broken(Rule::Answers, "the server never rests")
    }

    /// After a long pause some more messages come, and the stream gets a maximum age. All messages
    /// from before the pause expire, and no others.
    fn expire(&mut self) -> Checked {
        let end = self
            .picture
            .messages
            .keys()
            .next_back()
            .map_or(1, |last| last + 1);
        self.work.expired += self.picture.messages.len() as u64;
        self.wait(2 * AGE_MAX);
        for _ in 0..range(&mut self.rngs.workload, 0, 20) {
            self.publish(0, None);
        }
        self.come_to_rest()?;
        self.described += 1;
        let body = self.plan().stream_with_age(self.described, AGE_MAX);
        self.ledger.expiry = Some(self.ledger.removals.len());
        self.remove(0, "UPDATE", &body, None, Removed::Before(end));
        self.look()?;
        match self.plan().is_file {
            true => self.restart_at_rest(),
            false => Ok(()),
        }
    }

    /// Fetches everything, and checks that nothing was left out.
    fn drain(&mut self) -> Checked {
        for _ in 0..DRAINS_MAX {
            for index in 0..self.ledger.consumers.len() {
                let consumer = &self.ledger.consumers[index];
                if self.picture.consumers.contains_key(&index) && !consumer.plan.is_push {
                    let name = consumer.name.clone();
                    self.pull_from(index % self.clients.len(), &name);
                }
            }
            self.look()?;
            if self.ledger.is_damaged {
                return Ok(());
            }
            let mut consumers = self.picture.consumers.values();
            if consumers.all(|counts| (counts.pending, counts.ack_pending) == (0, 0)) {
                return self.check_delivered();
            }
            // Some messages come again only after the longest wait for an ack.
            let has_more = self
                .picture
                .consumers
                .values()
                .any(|counts| counts.pending > 0);
            self.wait(Duration::from_secs(if has_more { 1 } else { 31 }));
        }
        let consumers = &self.picture.consumers;
        broken(
            Rule::Delivered,
            format!("messages stay pending: {consumers:?}"),
        )
    }

    /// A piece that was read for a client that is gone stays for two rounds of the cache.
    fn check_cache(&mut self) -> Checked {
        let max = self.plan().cache_bytes_max;
        for (seconds, max) in [
            // A stream without messages gives up a large file after two seconds, for a new one.
            (1, u64::MAX),
            (1, u64::MAX),
            (1, u64::MAX),
            (1, u64::MAX),
            (1, max),
            (10, max),
            (10, max),
            (10, max),
            (10, 0),
        ] {
            self.wait(Duration::from_secs(seconds));
            for _ in 0..REST_STEPS_MAX {
                let is_busy = self.server.has_chores() || self.server.disks.are_busy();
                if !self.server.host.is_due(self.ledger.now) && !is_busy {
                    break;
                }
                self.server.work_on_disk();
                self.server.all_turns(self.ledger.now, &mut self.rngs);
            }
            let bytes = self.server.cache_bytes();
            if bytes > max && !self.ledger.is_damaged {
                return broken(
                    Rule::Memory,
                    format!("{bytes} bytes in the cache, not {max}"),
                );
            }
        }
        Ok(())
    }

    fn check_delivered(&self) -> Checked {
        let consumers = self.ledger.consumers.iter();
        let asked = consumers.filter(|one| one.is_there() && one.plan.policy != Policy::None);
        for consumer in asked {
            for (sequence, number) in &self.picture.messages {
                let is_wanted = consumer.wants(&self.ledger.messages[*number]);
                if is_wanted && !consumer.is_done_with(*sequence) {
                    let text = format!("{} never delivers {sequence} again", consumer.name);
                    return broken(Rule::Delivered, text);
                }
            }
        }
        Ok(())
    }

    /// Bits change on the disk. What they hit may be lost, and the server says so. All else is
    /// there.
    fn damage(&mut self) -> Checked {
        let before = self.picture.messages.clone();
        // If the last commit batches are damaged, they look torn.
        for number in 0..4 {
            let body = self.plan().stream(number + 1_000_000);
            self.ask(0, "STREAM.UPDATE.S", &body, Request::Describe(0));
            self.come_to_rest()?;
        }
        self.ledger.is_damaged = true;
        let flips = self.plan().flips;
        self.server.disks.flip_at_next_end("S", flips);
        let how = *pick(&mut self.rngs.faults, &[End::Killed, End::Stopped]);
        self.restart(how)?;
        // A start need not read all segments. The first look does, and the second one shows what
        // that has found.
        self.look()?;
        self.look()?;
        let last = before.keys().next_back().copied().unwrap_or(0);
        for sequence in before.keys() {
            let is_there = self.picture.messages.contains_key(sequence);
            let is_told = self.has_left_out || self.server.disks.has_told_of(*sequence);
            let is_shown = self.picture.shows_loss_of(*sequence);
            self.work.found_by_reads += u64::from(is_shown && !is_told);
            let is_told = is_told || (is_shown && self.mutant != Mutant::SilentDamage);
            if !is_there && !is_told && !self.ledger.may_be_gone(*sequence, last) {
                let text = format!("{sequence} is lost, and no report says so");
                return broken(Rule::Damage, text);
            }
        }
        self.work.damaged += 1;
        self.is_resting = false;
        for _ in 0..200 {
            self.step()?;
        }
        self.come_to_rest()
    }
}
