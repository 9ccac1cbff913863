//! Runs one attack on a broker with two shards, and measures the waiting times of other clients and
//! the memory of the broker.
//!
//! - A bystander on each shard measures from before the attack until everything is as before.
//! - Attackers have a lower priority than the broker and the bystanders: on machines of their own
//!   they would not use the same cores. They still use all free time.
//! - Only one attack runs at a time. Two would disturb each other.
//!
//! The test fails if a bystander is not served, if the broker needs or keeps too much memory, if
//! connections, subscriptions or descriptors are left, or if the broker exits.
//!
//! The performance job sets `HOSTILE_TIMING=1`. An attack then also fails if it delays the
//! bystanders too much in each of [`TRIES_MAX`] runs: a busy machine delays them sometimes, and a
//! vulnerable broker every time.

mod bystander;
mod figures;
mod table;
mod target;
mod witness;

use crate::support::{Delays, Folder, Launch, Server, http, wait_until};
use bystander::{Bystander, RoundTrip};
use figures::{Figures, Memory, Waits};
use std::env;
use std::fmt::Write as _;
use std::panic::Location;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

pub(crate) use target::{Shard, Target};

/// An attack with its limits.
#[derive(Debug)]
pub(crate) struct Attack {
    /// A description of the attack.
    name: &'static str,
    file: &'static str,
    config: String,
    /// Whether the broker has JetStream.
    has_streams: bool,
    /// Whether nats-server has the attacked part too.
    is_comparable: bool,
    growth_max_mib: u64,
}

/// How an attack is measured.
#[derive(Clone, Copy, Debug)]
struct Method {
    /// The duration of the attack.
    time: Duration,
    /// Gives the part of a round trip that counts.
    wait: fn(&RoundTrip) -> Duration,
    /// How long the broker may take to free what the attackers have left.
    patience: Duration,
}

impl Attack {
    #[track_caller]
    pub(crate) fn named(name: &'static str) -> Attack {
        Attack {
            name,
            file: Location::caller().file(),
            config: String::new(),
            has_streams: false,
            is_comparable: true,
            growth_max_mib: GROWTH_MAX_MIB,
        }
    }

    /// Adds lines to the broker's configuration. Bystanders need neither credentials nor TLS.
    pub(crate) fn config(mut self, lines: &str) -> Attack {
        self.config.push_str(lines);
        self.config.push('\n');
        self
    }

    /// Gives the broker JetStream, with an empty store.
    pub(crate) fn with_streams(mut self) -> Attack {
        self.has_streams = true;
        self
    }

    /// For a part that nats-server does not have, or a configuration that it refuses.
    pub(crate) fn only_trunkline(mut self) -> Attack {
        self.is_comparable = false;
        self
    }

    /// Sets a memory limit for this attack. The caller explains it.
    pub(crate) fn may_grow_by_mib(mut self, mib: u64) -> Attack {
        self.growth_max_mib = mib;
        self
    }

    /// Runs the attack. Panics if it exceeds a limit.
    pub(crate) fn run(self, attack: impl Fn(&Target<'_>) + Sync) {
        static ALONE: Mutex<()> = Mutex::new(());
        let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(path) = table::wanted() {
            return table::add_row(&path, &self, attack);
        }
        let method = Method {
            time: time_wanted().unwrap_or(ATTACK_TIME),
            wait: RoundTrip::wait,
            patience: TEST_TIMEOUT,
        };
        // Let the allocator free memory at once, so that the broker's own memory is measured.
        let launch = Launch::trunkline(2).prelude("export MIMALLOC_PURGE_DELAY=0");
        let checks_timing = env::var_os("HOSTILE_TIMING").is_some();
        let mut tries = String::new();
        for _ in 0..TRIES_MAX {
            let figures = self.measure(launch.clone(), method, &attack);
            let figures = figures.unwrap_or_else(|fault| panic!("{}: {fault}", self.name));
            println!("{}: {figures}", self.name);
            self.check(&figures);
            if !checks_timing || figures.waits.iter().all(Waits::are_bearable) {
                return;
            }
            writeln!(tries, "{figures}").expect("writing to memory works");
        }
        panic!(
            "{}: bystanders wait too long each time:\n{tries}",
            self.name
        );
    }

    /// Checks the limits that do not depend on the load of the machine.
    fn check(&self, figures: &Figures) {
        let name = self.name;
        let memory = figures.memory;
        let growth_mib = memory.peak.saturating_sub(memory.before) >> 10;
        let max = self.growth_max_mib;
        assert!(
            growth_mib <= max,
            "{name}: the broker grows by {growth_mib} MiB, not {max}"
        );
        let kept_mib = memory.after.saturating_sub(memory.before) >> 10;
        assert!(
            kept_mib <= KEPT_MAX_MIB,
            "{name}: the broker keeps {kept_mib} MiB"
        );
        assert_eq!(figures.left, None, "{name}: this stays");
    }

    /// # Errors
    /// When the attack could not be measured.
    fn measure(
        &self,
        launch: Launch,
        method: Method,
        attack: &(impl Fn(&Target<'_>) + Sync),
    ) -> Result<Figures, String> {
        let mut launch = launch.flags(["-m", "-1"]);
        let store =
            Folder::create().map_err(|error| format!("no folder for the store: {error}"))?;
        if self.has_streams {
            launch = launch.flags(["-js", "-sd", &store.path().to_string_lossy()]);
        }
        let launch = self.config.lines().fold(launch, Launch::config_line);
        let server = launch.start().expect("the server starts");
        let calm = Target::new(&server, CALM);
        let bystanders = [Shard::Attacked, Shard::Other].map(|shard| {
            let threads = Delays::of(server.pid(), &format!("shard-{}", shard as usize));
            Bystander::start(calm.join_on(shard, ""), threads)
        });
        thread::sleep(CALM);
        let load = Load::of(&server).ok_or("the page of a calm broker is not there")?;
        let before = server.memory_kib("VmRSS").ok_or(ENDED)?;

        let begins = Instant::now();
        attack_while_alive(&server, &Target::new(&server, method.time), attack)?;
        let ends = Instant::now();
        let left = load.await_return(&server, method.patience);
        let is_small = |kib: u64| kib.saturating_sub(before) >> 10 <= KEPT_MAX_MIB;
        wait_until(GIVEN_BACK_WITHIN.min(method.patience), || {
            server.memory_kib("VmRSS").is_none_or(is_small)
        });

        let mut waits = [Waits::default(); 2];
        for (bystander, waits) in bystanders.into_iter().zip(&mut waits) {
            let trips = bystander.stop();
            let trips = trips.map_err(|error| format!("a bystander is not served: {error}"))?;
            *waits = Waits::of(&trips, method.wait, begins, ends);
        }
        let memory = Memory {
            before,
            peak: server.memory_kib("VmHWM").ok_or(ENDED)?,
            after: server.memory_kib("VmRSS").ok_or(ENDED)?,
        };
        Ok(Figures {
            waits,
            memory,
            left,
        })
    }
}

/// Runs the attack. Ends a broker that needs too much memory for the machine.
fn attack_while_alive(
    server: &Server,
    target: &Target<'_>,
    attack: &(impl Fn(&Target<'_>) + Sync),
) -> Result<(), String> {
    thread::scope(|scope| {
        let attacker = scope.spawn(|| {
            rustix::process::nice(NICENESS).expect("a lower priority is allowed");
            attack(target);
        });
        let mut verdict = Ok(());
        while !attacker.is_finished() && verdict.is_ok() {
            verdict = match server.memory_kib("VmRSS") {
                None => Err(ENDED.to_owned()),
                Some(kib) if kib >> 10 > MACHINE_MIB => {
                    drop(server.signal("KILL"));
                    Err(format!("the broker takes more than {MACHINE_MIB} MiB"))
                }
                Some(_) => Ok(()),
            };
            thread::sleep(LOOK_EVERY);
        }
        let attacked = attacker.join();
        verdict.and_then(|()| attacked.map_err(|_| "an attacker fails".to_owned()))
    })
}

/// The duration in `HOSTILE_SECONDS`, if it is set.
fn time_wanted() -> Option<Duration> {
    let seconds = env::var("HOSTILE_SECONDS").ok()?;
    Some(Duration::from_secs(
        seconds.parse().expect("HOSTILE_SECONDS is a number"),
    ))
}

/// A number of messages that is large for a stream. The test suite has no time for a million.
pub(crate) fn very_many() -> usize {
    if time_wanted().is_some() || table::wanted().is_some() {
        1_000_000
    } else {
        100_000
    }
}

/// One line of the protocol for each number below `count`.
pub(crate) fn lines(count: usize, line: impl Fn(usize) -> String) -> Vec<u8> {
    let lines = (0..count).map(|number| line(number) + "\r\n");
    lines.collect::<String>().into_bytes()
}

/// A publish with a reply subject, which may have no subscriber.
pub(crate) fn request(subject: &str, reply: &str, payload: &str) -> String {
    format!("PUB {subject} {reply} {}\r\n{payload}", payload.len())
}

/// Creates the memory stream `S` with the subject `s` and so many messages.
pub(crate) fn create_stream(target: &Target<'_>, messages: usize) {
    fill_stream(target, &lines(messages, |_| "PUB s 5\r\nhello".to_owned()));
}

/// Creates the memory stream `S`, for `s` and all subjects below, and publishes these messages.
pub(crate) fn fill_stream(target: &Target<'_>, messages: &[u8]) {
    let mut client = target.join();
    client.patience(TEST_TIMEOUT);
    let config = r#"{"name":"S","subjects":["s","s.>"],"storage":"memory"}"#;
    let create = request("$JS.API.STREAM.CREATE.S", "created", config);
    let create = format!("SUB created 1\r\n{create}\r\n");
    client.send(create.as_bytes()).expect("the server reads");
    let answer = client.message().expect("an answer").body;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    assert!(answer.contains("did_create"), "{answer}");
    client.send(messages).expect("the server reads");
    target.settle(&mut client).expect("the server answers");
}

/// Deletes that stream and its consumers. After a flood, JetStream may be so far behind that it
/// drops requests. Then a client has to ask again.
pub(crate) fn delete_stream(target: &Target<'_>) {
    let mut client = target.join();
    client.subscribe("deleted");
    client.patience(Duration::from_secs(2));
    let is_deleted = || {
        client.publish("$JS.API.STREAM.DELETE.S deleted", b"");
        let answer = client
            .message()
            .map(|answer| answer.body)
            .unwrap_or_default();
        String::from_utf8_lossy(&answer).contains(r#""success":true"#)
    };
    assert!(wait_until(TEST_TIMEOUT, is_deleted));
}

/// Resources of clients that the broker must free.
#[derive(Clone, Copy, Debug)]
struct Load {
    connections: u64,
    subscriptions: u64,
    open_files: usize,
}

impl Load {
    /// `None` if the broker does not answer.
    fn of(server: &Server) -> Option<Load> {
        let page = http::get(server.monitor(), "/varz").ok()?;
        let page = (page.status == 200).then(|| page.json())?;
        Some(Load {
            connections: page["connections"].as_u64()?,
            subscriptions: page["subscriptions"].as_u64()?,
            open_files: server.open_files(),
        })
    }

    /// Waits until there is no more than this. Returns a description if that does not happen.
    fn await_return(self, server: &Server, patience: Duration) -> Option<String> {
        let is_more = |now: Load| {
            now.connections > self.connections
                || now.subscriptions > self.subscriptions
                || now.open_files > self.open_files
        };
        let is_as_before = || Load::of(server).is_some_and(|now| !is_more(now));
        let text = || format!("{:?}, and {self:?} before", Load::of(server));
        (!wait_until(patience, is_as_before)).then(text)
    }
}

impl Waits {
    fn are_bearable(&self) -> bool {
        self.longest <= self.calm_longest + LONGEST_MORE
            && self.median <= self.calm_median + MEDIAN_MORE
    }
}

/// For [`Attack::config`]. The user `shop` offers the services `stock`, with one answer per
/// request, and `feed`, with any number. All other users may request both.
pub(crate) const ONE_SERVICE: &str = r#"
accounts {
  SHOP {
    users: [ { user: shop, password: p } ]
    exports: [ { service: stock }, { service: feed, response_type: stream } ]
  }
  HOME {
    users: [ { user: home, password: p } ]
    imports: [ { service: { account: SHOP, subject: stock } }, { service: { account: SHOP, subject: feed } } ]
  }
}
no_auth_user: home"#;

const CALM: Duration = Duration::from_millis(100);
const ATTACK_TIME: Duration = Duration::from_millis(300);
const TRIES_MAX: u32 = 5;
/// How much an attack may add to a bystander's longest round trip. The goal is 10 ms on a quiet
/// machine with a release build. A test shares its cores with other programs.
const LONGEST_MORE: Duration = Duration::from_millis(100);
/// How much it may add to the median.
const MEDIAN_MORE: Duration = Duration::from_millis(50);
/// How much the broker may grow, unless the attack has its own limit.
const GROWTH_MAX_MIB: u64 = 256;
/// How much of that it may keep for a while: answers are cached for half a minute.
const KEPT_MAX_MIB: u64 = 64;
const GIVEN_BACK_WITHIN: Duration = Duration::from_secs(5);
/// A broker above this is ended, to leave memory for other tests.
const MACHINE_MIB: u64 = 3 << 10;
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The priority of the attackers.
const NICENESS: i32 = 10;
/// At the end, the broker still has to handle the attackers' last data. That takes minutes on a
/// busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const ENDED: &str = "the broker has ended";
