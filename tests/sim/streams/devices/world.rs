//! The run: devices, shards and the disk act in random order, and now and then the server ends.
//! Each round comes to rest and is checked. At the end all devices leave, and much time passes.

use super::super::disks::{End, Stall};
use super::super::server::{Server, wall_clock};
use super::ledger::{Connection, Device, Message, Tick};
use super::mutants::Mutant;
use super::plan::{EXPIRY_SECONDS, Lifetime, Plan, QUEUE_BYTES, USERS, WATCHER};
use super::rules::{Checked, Rule, require};
use crate::chance::{Rngs, chance, pick, range};
use crate::narrow::{self, Narrow};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;
use trunkline::base::clock::Now;
use trunkline::base::keyed;

#[derive(Debug)]
pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) mutant: Mutant,
    pub(super) rngs: Rngs,
    pub(super) server: Server,
    pub(super) now: Now,
    pub(super) ticks: Tick,
    pub(super) devices: Vec<Device>,
    /// All that there have been. The place of a message is its number.
    pub(super) connections: Vec<Connection>,
    pub(super) messages: Vec<Message>,
    /// A connection, a retained message that it got, and a later one that it had by then. That is
    /// wrong if the later one turns out to be stored.
    pub(super) stale_after_fresh: Vec<[usize; 3]>,
    /// Devices only finish what they have begun.
    pub(super) is_resting: bool,
    /// How often the run has met each case.
    pub(super) met: BTreeMap<&'static str, u64>,
    /// The link of each device, in a run with narrow ones.
    pub(super) narrow: Option<Narrow>,
    outages_left: u32,
    is_traced: bool,
}

/// While all rests, the time goes on in such steps. An agent tries again within two of them.
const PAUSE: Duration = Duration::from_millis(130);
/// A server that takes more turns or pauses to come to rest hangs.
const REST_TURNS_MAX: u32 = 20_000;
const PAUSES_MAX: u32 = 100;

impl World {
    pub(super) fn new(seed: u64, mutant: Mutant) -> World {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let plan = Plan::new(&mut rngs.faults, seed, mutant);
        let of_streams = super::super::mutant::Mutant::None;
        World {
            server: Server::new(rngs.faults.next_u64(), of_streams, &plan.options(mutant)),
            devices: plan.devices.iter().copied().map(Device::new).collect(),
            plan,
            mutant,
            rngs,
            now: Now::ZERO,
            ticks: 0,
            connections: Vec::new(),
            messages: Vec::new(),
            stale_after_fresh: Vec::new(),
            is_resting: true,
            met: BTreeMap::new(),
            narrow: (mutant == Mutant::None && narrow::is_for(seed))
                .then(|| Narrow::new(20_000, Duration::from_millis(1))),
            outages_left: 0,
            is_traced: std::env::var("SIM_TRACE").is_ok(),
        }
    }

    pub(super) fn tick(&mut self) -> Tick {
        self.ticks += 1;
        self.ticks
    }

    pub(super) fn meet(&mut self, case: &'static str) {
        *self.met.entry(case).or_default() += 1;
    }

    pub(super) fn trace(&self, connection: usize, verb: &str, what: &dyn Debug) {
        if self.is_traced {
            let (now, device) = (
                self.now.since(Now::ZERO),
                self.connections[connection].device,
            );
            println!("{now:?} d{device} on {connection} {verb} {what:?}");
        }
    }

    pub(super) fn run(&mut self) -> Checked {
        self.begin_server()?;
        self.settle(1)?;
        self.subscribe(WATCHER, "will/#", 2, false);
        self.settle(1)?;
        self.server.disks.lies = u32::from(self.mutant == Mutant::LyingDisk);
        for _ in 0..self.plan.rounds {
            (self.is_resting, self.outages_left) = (false, self.plan.outages);
            for _ in 0..self.plan.steps {
                self.step()?;
            }
            if chance(&mut self.rngs.faults, 50) {
                self.come_to_rest()?;
            }
        }
        self.is_resting = true;
        self.leave_for_long()?;
        self.come_to_rest()?;
        // Each device looks at the retained messages.
        for device in WATCHER + 1..self.devices.len() {
            self.subscribe(device, "r/#", 1, false);
        }
        self.come_to_rest()?;
        if self.plan.has_short_queues {
            self.fill_queues()?;
        }
        Ok(())
    }

    fn wait(&mut self, time: Duration) {
        self.now = self.now.after(time);
    }

    fn step(&mut self) -> Checked {
        let micros = match chance(&mut self.rngs.clock, 3) {
            true => range(&mut self.rngs.clock, 500, 10_000),
            false => range(&mut self.rngs.clock, 1, 60),
        };
        self.wait(Duration::from_micros(micros.into()));
        let rng = &mut self.rngs.faults;
        if rng.below(1_000) < self.plan.crashes {
            return self.restart();
        } else if rng.below(300) < self.outages_left {
            // Agents give up after 6 seconds, and the session store after 10.
            let seconds = *pick(rng, &[7, 12]);
            self.outages_left -= 1;
            self.meet("outages");
            self.wait(Duration::from_secs(seconds));
        } else if chance(rng, 2) {
            let disks = &mut self.server.disks;
            disks.failures = self.plan.failures * u32::from(chance(rng, 20));
            let stall = *pick(rng, &[None, None, Some(Stall::Reads), Some(Stall::All)]);
            disks.stall(stall.filter(|_| self.plan.has_stalls));
        }
        if chance(&mut self.rngs.schedule, self.plan.disk_speed) {
            self.server.work_on_disk();
        }
        let count = u32::try_from(self.devices.len()).expect("few devices");
        let device = self.rngs.schedule.below(count) as usize;
        match self.rngs.schedule.below(100) {
            0..45 => {
                self.server.some_turn(self.now, &mut self.rngs);
                self.notice_closes()?;
            }
            45..78 => {
                for connection in self.open_connections() {
                    if self.connections[connection].device == device {
                        self.listen(connection)?;
                    }
                }
            }
            _ => self.act(device),
        }
        Ok(())
    }

    fn open_connections(&self) -> Vec<usize> {
        let all = 0..self.connections.len();
        all.filter(|it| self.connections[*it].socket.is_some())
            .collect()
    }

    fn notice_closes(&mut self) -> Checked {
        for connection in self.open_connections() {
            let own = &mut self.connections[connection];
            let sockets = &self.server.host.sockets;
            if own.socket.take_if(|it| sockets[*it].is_closed()).is_none() {
                continue;
            }
            let (device, is_used) = (own.device, own.ended_at.is_none());
            let has_reason = !is_used || own.is_overtaken || self.plan.is_rough();
            self.trace(connection, "is closed", &());
            require(has_reason, Rule::Answers, || {
                format!("the server closes {connection}")
            })?;
            if is_used {
                self.give_up(device);
            }
        }
        Ok(())
    }

    fn begin_server(&mut self) -> Checked {
        // The power may also go while the server begins.
        let crashes = if self.plan.crashes > 0 { 20 } else { 0 };
        let wall = wall_clock(1_700_000_000, Now::ZERO);
        let refused = self.server.begin(wall, self.now, crashes, &mut self.rngs);
        require(refused.is_empty(), Rule::Present, || refused.concat())
    }

    fn restart(&mut self) -> Checked {
        let ends = [End::PowerCut, End::PowerCut, End::Killed, End::Stopped];
        let how = *pick(&mut self.rngs.faults, &ends);
        if self.is_traced {
            println!("the server ends: {how:?}");
        }
        self.meet("crashes");
        self.server.end(how, self.now, &mut self.rngs);
        for own in self.connections.iter_mut().filter(|it| !it.is_settled) {
            own.has_seen_crash = true;
        }
        // What the kernel has sent may still arrive.
        for connection in self.open_connections() {
            if chance(&mut self.rngs.kernel, 50) {
                self.listen(connection)?;
            }
        }
        for own in &mut self.connections {
            own.socket = None;
        }
        for device in 0..self.devices.len() {
            self.give_up(device);
            self.devices[device].has_stray_claim = false;
        }
        if let [_, later @ ..] = self.plan.stores
            && !later.is_empty()
        {
            self.plan.stores = later;
            self.server.set_options(&self.plan.options(self.mutant));
            self.meet("starts with more session stores");
        }
        self.server.host.sockets.clear();
        self.begin_server()
    }

    /// What a device still waits for.
    fn awaited_by(&self, device: &Device) -> Option<String> {
        let own = &self.connections[device.connection?];
        let waits = own.accepted_at.is_none()
            || !(own.changes.is_empty() && own.in_flight.is_empty())
            || !(device.session.outgoing.is_empty() && device.session.received.is_empty());
        waits.then(|| format!("{own:?} waits in {:?}", device.session))
    }

    /// Runs until the first `count` devices are connected, and only the time can bring something
    /// new.
    fn settle(&mut self, count: usize) -> Checked {
        self.is_resting = true;
        self.server.disks.failures = 0;
        self.server.disks.stall(None);
        // After a fault of the disk, the server waits for a second.
        let enough = if self.plan.failures > 0 { 12 } else { 2 };
        let (mut idle, mut pauses) = (0, 0);
        for turn in 0..REST_TURNS_MAX {
            for device in 0..count {
                if self.devices[device].connection.is_none() {
                    self.connect(device);
                }
            }
            let before = self.ticks;
            self.server.all_turns(self.now, &mut self.rngs);
            self.notice_closes()?;
            (0..4).for_each(|_| self.server.work_on_disk());
            for connection in self.open_connections() {
                self.listen(connection)?;
            }
            idle = if self.ticks == before { idle } else { 0 };
            if !self.server.is_quiet() || self.server.host.is_due(self.now) {
                // A connection that the server does not read may wait for a timer.
                self.wait(Duration::from_micros(20 + u64::from(turn)));
                continue;
            }
            (idle, pauses) = (idle + 1, pauses + 1);
            let awaited = self.devices.iter().find_map(|it| self.awaited_by(it));
            match awaited {
                Some(text) if pauses > PAUSES_MAX => return Err((Rule::Answers, text)),
                None if idle > enough => {
                    self.note_rest()?;
                    if self.devices[..count]
                        .iter()
                        .all(|it| it.connection.is_some())
                    {
                        return Ok(());
                    }
                }
                _ => self.wait(PAUSE),
            }
        }
        Err((Rule::Answers, "the server never rests".to_owned()))
    }

    fn note_rest(&mut self) -> Checked {
        (self.devices.iter_mut()).for_each(|it| it.has_stray_claim = false);
        for (connection, own) in self.connections.iter_mut().enumerate() {
            own.is_settled = own.ended_at.is_some();
            let has_successor = self.devices[own.device].connection.is_some();
            if own.is_settled && own.socket.is_some() && has_successor {
                return Err((Rule::OneHolder, format!("{connection} stays open")));
            }
        }
        Ok(())
    }

    fn come_to_rest(&mut self) -> Checked {
        self.settle(self.devices.len())?;
        self.judge_rest()?;
        let queued = self.queued()?;
        require(queued == 0, Rule::Bounded, || {
            format!("the stream keeps {queued} messages that no session needs")
        })
    }

    /// All devices but the watcher leave. Their wills come, and sessions expire.
    fn leave_for_long(&mut self) -> Checked {
        for own in self.connections.iter().filter(|it| it.is_abandoned) {
            if let Some(socket) = own.socket {
                self.server.host.sockets[socket].has_ended = true;
            }
        }
        (WATCHER + 1..self.devices.len()).for_each(|device| self.leave(device));
        for seconds in [40, EXPIRY_SECONDS + 1] {
            if self.plan.crashes > 0 && chance(&mut self.rngs.faults, 30) {
                self.restart()?;
            }
            self.settle(1)?;
            self.wait(Duration::from_secs(seconds.into()));
            self.settle(1)?;
        }
        for device in 0..self.devices.len() {
            if self.devices[device].plan.session == Lifetime::Expiring {
                self.devices[device].has_session = Some(false);
                self.meet("expired sessions");
            }
        }
        self.judge_missing_wills()
    }

    /// More messages come for absent devices than their queues take.
    fn fill_queues(&mut self) -> Checked {
        for device in WATCHER + 1..self.devices.len() {
            self.subscribe(device, "a/0", 1, false);
        }
        self.settle(self.devices.len())?;
        (WATCHER + 1..self.devices.len()).for_each(|device| self.leave(device));
        self.settle(1)?;
        (0..30).for_each(|_| self.publish(WATCHER, "a/0", false));
        self.settle(1)?;
        let queued = self.queued()?;
        if queued > 0 {
            self.meet("full queues");
        }
        // Subject and headers of each have more than 60 bytes.
        require(queued * 60 <= QUEUE_BYTES, Rule::Bounded, || {
            format!("the queues have {queued} messages")
        })
    }

    /// How many messages the streams of all session stores have for queues.
    fn queued(&mut self) -> Checked<u64> {
        let mut sum = self.queued_in("$MQTT_keeper")?;
        for index in 1..self.plan.stores[0] {
            sum += self.queued_in(&format!("$MQTT_keeper_{index}"))?;
        }
        Ok(sum)
    }

    /// Asks one stream, as a NATS client.
    fn queued_in(&mut self, stream: &str) -> Checked<u64> {
        let (socket, user) = (self.server.host.sockets.len(), USERS[0]);
        let body = r#"{"subjects_filter":"$MQTT.msgs.>"}"#;
        let says = format!(
            "CONNECT {{\"verbose\":false,\"user\":\"{user}\",\"pass\":\"{user}\"}}\r\n\
             SUB $info 1\r\nPUB $JS.API.STREAM.INFO.{stream} $info {}\r\n{body}\r\n",
            body.len()
        );
        self.server.host.connect(socket, &says, &mut self.rngs);
        for _ in 0..REST_TURNS_MAX {
            self.wait(Duration::from_micros(20));
            self.server.all_turns(self.now, &mut self.rngs);
            self.server.work_on_disk();
            let own = &mut self.server.host.sockets[socket];
            let heard = String::from_utf8_lossy(&own.to_client);
            let answer = heard.lines().find(|line| line.starts_with('{'));
            if let Some(answer) = answer.and_then(|it| serde_json::from_str::<Value>(it).ok()) {
                own.has_ended = true;
                own.to_client.clear();
                let state = &answer["state"];
                // Faults of the disk may have put the spreading off.
                let may_lack = stream != "$MQTT_keeper" && self.plan.failures > 0;
                require(state.is_object() || may_lack, Rule::Answers, || {
                    answer.to_string()
                })?;
                let subjects = state["subjects"].as_object().into_iter().flatten();
                return Ok(subjects.filter_map(|(_, count)| count.as_u64()).sum());
            }
        }
        Err((Rule::Answers, "the stream does not answer".to_owned()))
    }
}
