//! MQTT clients (*devices*) with sessions, wills and retained messages. Their connections are lost
//! and taken over, and the account may get further session stores. At the end all devices leave,
//! and much time passes.
//!
//! | file | what |
//! |---|---|
//! | `plan` | which devices there are |
//! | `wire` | packets, written and read without the server's code |
//! | `ledger` | what devices know |
//! | `saying`, `hearing` | what devices send, and how they answer |
//! | `rules` | the promises, checked at each delivery and at rest |
//! | `mutants` | mistakes that must be noticed |
//! | `cases` | scripts for the races that have been faults |

mod cases;
mod hearing;
mod ledger;
mod mutants;
mod plan;
mod rules;
mod saying;
mod wire;

use crate::chance::chance;
use crate::host::Socket;
use crate::storage::app::App;
use crate::storage::faults::Fault;
use crate::storage::rules::{Checked, Rule};
use crate::storage::seen::trace;
use crate::storage::server::End;
use ledger::{Connection, Device, Message, Plug, Tick};
use plan::{EXPIRY_SECONDS, Lifetime, QUEUE_BYTES, WATCHER};
use serde_json::json;
use std::cell::{RefCell, RefMut};
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::rng::Rng;

pub(in crate::storage) use plan::Plan;

struct Devices {
    app: App,
    plan: Plan,
    rng: Rng,
    now: MonoTime,
    ticks: Tick,
    devices: Vec<Device>,
    /// All that there have been. The place of a message is its number.
    connections: Vec<Connection>,
    messages: Vec<Message>,
    /// A connection, a retained message that it got, and a later one that it had by then. That is
    /// wrong if the later one turns out to be stored.
    stale_after_fresh: Vec<[usize; 3]>,
    /// Devices only finish what they have begun.
    is_resting: bool,
    excuses: Excuses,
    /// The sum of the servers' starts and of those that are down, which grows with each end.
    ends: u32,
}

/// What the faults of a run allow.
#[derive(Clone, Copy)]
struct Excuses {
    /// The server may close connections that have done no wrong.
    is_rough: bool,
    /// It may refuse requests, and drop wills.
    may_reject: bool,
    /// Messages without a queue may be lost between servers.
    may_drop: bool,
}

/// The devices, which a task of their own lets listen.
#[derive(Clone)]
struct Fleet {
    app: App,
    devices: Rc<RefCell<Devices>>,
}

/// An agent tries again within two such pauses.
const PAUSE: Duration = Duration::from_millis(130);

pub(super) async fn run(app: App) -> Checked {
    let fleet = Fleet {
        devices: Rc::new(RefCell::new(Devices::new(&app))),
        app: app.clone(),
    };
    let own = fleet.clone();
    app.spawn(async move {
        loop {
            own.app.next_step().await;
            let checked = own.devices().step();
            own.app.report(checked);
        }
    });
    fleet.settle(1).await?;
    fleet.devices().subscribe(WATCHER, "will/#", 2, false);
    fleet.settle(1).await?;

    while app.storm_begins().await {
        fleet.devices().is_resting = false;
        while app.acts().await {
            (0..2).for_each(|_| fleet.devices().act());
            fleet.devices().is_resting = !app.is_stormy();
        }
        if app.chance(50) {
            fleet.come_to_rest().await?
        } else {
            fleet.settle(1).await?
        }
    }

    fleet.leave_for_long().await?;
    fleet.come_to_rest().await?;
    // Each device looks at the retained messages.
    for device in WATCHER + 1..fleet.count() {
        fleet.devices().subscribe(device, "r/#", 1, false);
    }
    fleet.come_to_rest().await?;
    if app.plan.devices.has_short_queues {
        fleet.fill_queues().await?;
    }
    (0..fleet.count()).for_each(|device| fleet.devices().leave(device));
    fleet.settle(0).await
}

impl Fleet {
    fn devices(&self) -> RefMut<'_, Devices> {
        let mut devices = self.devices.borrow_mut();
        devices.now = self.app.now();
        devices
    }

    fn count(&self) -> usize {
        self.app.plan.devices.devices.len()
    }

    /// Waits until the first `count` devices are connected, and only the time can bring something
    /// new.
    async fn settle(&self, count: usize) -> Checked {
        self.devices().is_resting = true;
        // After a fault, the session store waits for a second.
        let enough = if self.devices().excuses.is_rough {
            12
        } else {
            3
        };
        let mut idle = 0;
        let mut deadline = self.app.deadline();
        loop {
            let before = self.devices().connect_first(count);
            self.app.sleep(PAUSE).await;
            let awaited = self.devices().awaited();
            if awaited.is_some() || self.devices().ticks != before {
                idle = 0;
            } else if idle < enough {
                idle += 1;
                continue;
            } else if self.devices().note_rest(count)? {
                return Ok(());
            }
            let text = || awaited.unwrap_or_else(|| "the devices never rest".to_owned());
            deadline.pause(Rule::Answered, text).await?;
        }
    }

    async fn come_to_rest(&self) -> Checked {
        self.settle(self.count()).await?;
        self.devices().judge_rest()?;
        let queued = self.queued().await?;
        Rule::Bounded.check(queued == 0, || {
            format!("the stream keeps {queued} messages that no session needs")
        })
    }

    /// All devices but the watcher leave. Their wills come, and sessions expire.
    async fn leave_for_long(&self) -> Checked {
        let app = &self.app;
        // After a crash, each new leader waits anew for the connection, before its expiry begins.
        if !app.plan.is_single() {
            self.settle(self.count()).await?;
        }
        self.devices().close_abandoned();
        (WATCHER + 1..self.count()).for_each(|device| self.devices().leave(device));
        let clock_error = app.stage().model.context.clock_error;
        for seconds in [40, EXPIRY_SECONDS + 1] {
            if app.plan.is_single() && app.plan.has(Fault::Kill) && app.chance(30) {
                app.stage().end(0, End::Killed);
            }
            self.settle(1).await?;
            app.stage()
                .suspend(Duration::from_secs(seconds.into()) + clock_error);
            app.settle().await?;
            self.settle(1).await?;
        }

        let mut devices = self.devices();
        for device in devices
            .devices
            .iter_mut()
            .filter(|it| it.plan.session == Lifetime::Expiring)
        {
            device.has_session = Some(false);
            app.count("expired sessions");
        }
        devices.judge_missing_wills()
    }

    /// More messages come for absent devices than their queues take.
    async fn fill_queues(&self) -> Checked {
        for device in WATCHER + 1..self.count() {
            self.devices().subscribe(device, "a/0", 1, false);
        }
        self.settle(self.count()).await?;
        (WATCHER + 1..self.count()).for_each(|device| self.devices().leave(device));
        self.settle(1).await?;
        (0..30).for_each(|_| self.devices().publish(WATCHER, "a/0", false));
        self.settle(1).await?;

        let queued = self.queued().await?;
        self.app.stage().seen.count_if(queued > 0, "full queues");
        // Subject and headers of each have more than 60 bytes.
        Rule::Bounded.check(queued * 60 <= QUEUE_BYTES, || {
            format!("the queues have {queued} messages")
        })
    }

    /// How many messages the streams of all session stores have for queues.
    async fn queued(&self) -> Checked<u64> {
        let mut sum = 0;
        let names = self.app.stream_names().await?;
        for name in names.iter().filter(|it| it.starts_with("$MQTT_keeper")) {
            self.app
                .stage()
                .seen
                .count_if(name != "$MQTT_keeper", "further session stores");
            let filter = json!({"subjects_filter": "$MQTT.msgs.>"});
            let info = self
                .app
                .insist(&format!("STREAM.INFO.{name}"), &filter)
                .await?;
            let subjects = info["state"]["subjects"].as_object().into_iter().flatten();
            sum += subjects
                .filter_map(|(_, count)| count.as_u64())
                .sum::<u64>();
        }
        Ok(sum)
    }
}

impl Devices {
    fn new(app: &App) -> Devices {
        let run = &app.plan;
        let plan = app.plan.devices.clone();
        let has_any = |faults: &[Fault]| faults.iter().any(|it| run.has(*it));
        let is_slow =
            run.pace >= Duration::from_millis(20) && has_any(&[Fault::Pause, Fault::StalledDisk]);
        // The time also passes for all at once at the end of a run, which only a cluster notices.
        let may_reject = has_any(&[Fault::FailingDisk, Fault::FullStore]);
        let is_spread = run.has(Fault::Reload) && plan.stores.len() > 1;
        let is_rough =
            may_reject || is_slow || is_spread || run.has(Fault::Suspend) || !run.is_single();
        let seed = app.rng().next_u64();
        Devices {
            app: app.clone(),
            rng: Rng::from_seed(seed),
            now: app.now(),
            ticks: 0,
            devices: plan.devices.iter().copied().map(Device::new).collect(),
            plan,
            connections: Vec::new(),
            messages: Vec::new(),
            stale_after_fresh: Vec::new(),
            is_resting: true,
            excuses: Excuses {
                is_rough,
                may_reject,
                may_drop: run.loses_bytes(),
            },
            ends: 0,
        }
    }

    fn tick(&mut self) -> Tick {
        self.ticks += 1;
        self.ticks
    }

    fn trace(&self, connection: usize, verb: &str, what: &dyn Debug) {
        let device = self.connections[connection].device;
        trace(self.now, || {
            format!("d{device} on {connection} {verb} {what:?}")
        });
    }

    /// Notices what has ended, and listens.
    fn step(&mut self) -> Checked {
        let ends = {
            let stage = self.app.stage();
            stage
                .cluster
                .servers
                .iter()
                .map(|it| 2 * it.boot + u32::from(!it.is_up()))
                .sum()
        };
        if std::mem::replace(&mut self.ends, ends) != ends {
            for own in self.connections.iter_mut().filter(|it| !it.is_settled) {
                own.has_seen_crash = true;
            }
        }

        for connection in 0..self.connections.len() {
            let Some(plug) = self.connections[connection].plug else {
                continue;
            };
            let state = socket(&self.app, plug).map(|it| it.is_closed());
            match state {
                Some(false) if self.is_resting || chance(&mut self.rng, 40) => {
                    self.listen(connection)?
                }
                Some(false) => {}
                _ => self.notice_close(connection, state.is_none())?,
            }
        }
        Ok(())
    }

    fn notice_close(&mut self, connection: usize, has_server_ended: bool) -> Checked {
        self.trace(connection, "is closed", &());
        let own = &mut self.connections[connection];
        own.plug = None;
        let device = own.device;
        let is_used = own.ended_at.is_none();
        let has_reason = has_server_ended || !is_used || own.is_overtaken || self.excuses.is_rough;
        if is_used {
            self.give_up(device);
        }
        if has_server_ended && self.app.plan.is_single() {
            self.devices[device].has_stray_claim = false;
        }
        Rule::Answered.check(has_reason, || format!("the server closes {connection}"))
    }

    /// Returns the tick after that.
    fn connect_first(&mut self, count: usize) -> Tick {
        for device in 0..count {
            if self.devices[device].connection.is_none() {
                self.connect(device);
            }
        }
        self.ticks
    }

    /// What some device still waits for.
    fn awaited(&self) -> Option<String> {
        self.devices.iter().find_map(|device| {
            let own = &self.connections[device.connection?];
            let session = &device.session;
            let waits = own.accepted_at.is_none()
                || !(own.changes.is_empty() && own.in_flight.is_empty())
                || !(session.outgoing.is_empty() && session.received.is_empty());
            waits.then(|| format!("{own:?} waits in {session:?}"))
        })
    }

    /// Returns whether the first `count` devices are connected.
    fn note_rest(&mut self, count: usize) -> Checked<bool> {
        (self.devices.iter_mut()).for_each(|it| it.has_stray_claim = false);
        for (connection, own) in self.connections.iter_mut().enumerate() {
            own.is_settled = own.ended_at.is_some();
            let has_successor = self.devices[own.device].connection.is_some();
            let stays_open = own.is_settled && own.plug.is_some() && has_successor;
            Rule::OneHolder.check(!stays_open, || format!("{connection} stays open"))?;
        }
        Ok(self.devices[..count]
            .iter()
            .all(|it| it.connection.is_some()))
    }

    fn close_abandoned(&mut self) {
        let abandoned = self.connections.iter().filter(|it| it.is_abandoned);
        for mut socket in abandoned.filter_map(|it| socket(&self.app, it.plug?)) {
            socket.has_ended = true;
        }
    }
}

/// `None` if its server has ended.
fn socket(app: &App, plug: Plug) -> Option<RefMut<'_, Socket>> {
    let socket = RefMut::filter_map(app.stage(), |stage| {
        let server = &mut stage.cluster.servers[plug.server];
        (server.is_up() && server.boot == plug.boot).then(|| &mut server.host.sockets[plug.socket])
    });
    socket.ok()
}
