//! A consumer with order by key on a replicated stream, in all kinds of storms. The stream also
//! changes its leader and its replicas. `../key_order` has the workers and the promises.

use super::super::key_order::calm::{self, Stage};
use super::super::key_order::history::{self, Kept, Promise};
use super::super::key_order::setup::{LETTERS, Mutant, STREAM, Setup};
use super::super::key_order::workers::{CASES, Workers};
use super::cluster::Cluster;
use super::faults::Faults;
use super::plan::{self, Plan, Weather, trace};
use crate::chance::{Rngs, chance, range};
use crate::server_lines::{self, Line};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use trunkline::base::clock::Now;
use trunkline::base::keyed;

/// Seeds of the quick run. A mutant must be noticed within them too.
const SEEDS: u64 = 20;
const ACK_WAIT: Duration = Duration::from_millis(700);
/// Without frames for so long, all replicas have everything.
const QUIET_FOR: Duration = Duration::from_millis(1_200);
const CONNECT: &str =
    "CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true,\"protocol\":1}\r\n";

#[test]
fn keys_stay_in_order_on_replicas() {
    let (mut met, mut failed) = (BTreeSet::<&str>::new(), Vec::new());
    for seed in crate::seeds(SEEDS) {
        let mut run = Run::new(seed, Mutant::None);
        match catch_unwind(AssertUnwindSafe(|| run.run())) {
            Ok(Ok(())) => met.extend(&run.workers.met),
            outcome => {
                let (why, setup) = (outcome.map_err(|_| "a panic"), run.workers.setup);
                println!("SIM_SEED={seed}: {why:?}\n  {:?}\n  {setup:?}", run.plan);
                failed.push(seed);
            }
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    if crate::seeds(SEEDS) == (0..SEEDS) {
        for case in CASES.into_iter().chain(["full stores"]) {
            assert!(met.contains(case), "no run has {case}");
        }
    }
}

fn is_noticed(mutant: Mutant, promise: Promise) {
    let mut faults = (0..SEEDS).filter_map(|seed| Run::new(seed, mutant).run().err());
    assert!(
        faults.any(|fault| fault.promise == promise),
        "{mutant:?} never breaks {promise:?}"
    );
}

#[test]
fn a_consumer_that_ignores_the_setting_is_noticed() {
    is_noticed(Mutant::NoOrder, Promise::OneInFlight);
}

#[test]
fn a_consumer_that_goes_back_is_noticed() {
    is_noticed(Mutant::GoesBack, Promise::Order);
}

#[test]
fn a_stuck_key_that_holds_up_others_is_noticed() {
    is_noticed(Mutant::OneKey, Promise::OthersGoOn);
}

#[derive(Debug)]
struct Run {
    plan: Plan,
    cluster: Cluster,
    faults: Faults,
    workers: Workers,
    /// Each server has one client: the start that it is connected to, and its socket.
    plugs: Vec<Option<(u32, usize)>>,
}

impl Run {
    fn new(seed: u64, mutant: Mutant) -> Run {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let rng = &mut rngs.workload;
        let plan = Plan::new(plan::Mutant::None, rng).with_weather(seed);
        let mut setup = Setup::new(mutant, !plan.in_memory, plan.replicas, ACK_WAIT, rng);
        if plan.weather == Weather::UnequalRoom {
            // A dead letter that finds no room rightly holds its key.
            (setup.payload_max, setup.has_dead_letters) = (plan.payload_max, false);
        }
        let clients = u32::try_from(plan.servers).expect("few");
        Run {
            workers: Workers::new(setup, clients, rng.next_u64()),
            cluster: Cluster::new(&plan, rngs),
            faults: Faults::default(),
            plugs: vec![None; plan.servers],
            plan,
        }
    }

    fn run(&mut self) -> Kept {
        calm::create(self)?;
        for _ in 0..self.plan.rounds {
            self.settle()?;
            self.storm()?;
            trace(self.cluster.now, || "CALM".to_owned());
            self.cluster.heal(None);
            calm::finish_round(self)?;
        }
        self.settle()
    }

    /// Waits until the streams have all their replicas, and no frames are sent any more.
    fn settle(&mut self) -> Kept {
        let letters = self.workers.setup.has_dead_letters.then_some(LETTERS);
        for stream in [STREAM].into_iter().chain(letters) {
            let subject = format!("STREAM.INFO.{stream}");
            calm::insist(self, &subject, &Value::Null, |info| {
                let others = info["cluster"]["replicas"].as_array();
                let others = others.map_or(&[][..], Vec::as_slice);
                info["cluster"]["leader"].is_string()
                    && info["config"]["num_replicas"] == others.len() + 1
                    && others.iter().all(|it| it["current"] == true)
            })?;
        }
        let end = self.cluster.now.after(Self::PATIENCE);
        while self.cluster.now < self.cluster.links.wiretap.last_frame_at.after(QUIET_FOR) {
            if self.cluster.now > end {
                return Promise::Progress.broken("frames are still sent".to_owned());
            }
            self.step()?;
        }
        Ok(())
    }

    fn storm(&mut self) -> Kept {
        trace(self.cluster.now, || "STORM".to_owned());
        self.faults.strike_at_rest(&self.plan, &mut self.cluster);
        let (end, mut act_at) = (self.some_time(3_000, 6_000), Now::ZERO);
        let mut strike_at = self.some_time(0, 2 * self.plan.fault_millis);
        while self.cluster.now < end {
            // A fault strikes while requests are under way.
            if strike_at <= self.cluster.now && chance(&mut self.cluster.rngs.faults, 10) {
                self.faults.strike(&self.plan, &mut self.cluster);
                strike_at = self.some_time(0, 2 * self.plan.fault_millis);
            }
            if act_at <= self.cluster.now {
                let rng = &mut self.cluster.rngs.workload;
                (0..range(rng, 1, 4)).for_each(|_| self.workers.act());
                if chance(rng, 3) {
                    self.change_replicas();
                }
                act_at = self.some_time(0, 100);
            }
            self.step()?;
        }
        Ok(())
    }

    /// So many milliseconds from now.
    fn some_time(&mut self, least: u32, most: u32) -> Now {
        let millis = range(&mut self.cluster.rngs.clock, least, most);
        self.cluster.now.after(Duration::from_millis(millis.into()))
    }

    fn change_replicas(&mut self) {
        let (rng, plan) = (&mut self.cluster.rngs.workload, &self.plan);
        let (call, body) = match rng.below(4) {
            0 if plan.reshapes => {
                let fewest = if plan.victim.is_some() { 3 } else { 1 };
                let replicas = range(rng, fewest, u32::try_from(plan.servers).expect("few") + 1);
                ("UPDATE", self.workers.setup.stream(replicas as usize))
            }
            1 if plan.reshapes && plan.servers > 3 => {
                let peer = format!("n{}", rng.below(4));
                ("PEER.EVACUATE", json!({ "peer": peer }))
            }
            _ => ("LEADER.STEPDOWN", Value::Null),
        };
        self.workers.ask(&format!("STREAM.{call}.{STREAM}"), &body);
    }

    /// The cluster goes on a little. What a worker sends to a server that is down is lost.
    fn step(&mut self) -> Kept {
        self.cluster.step().map_err(history::other)?;
        let Cluster {
            servers, now, rngs, ..
        } = &mut self.cluster;
        for (client, (plug, server)) in self.plugs.iter_mut().zip(&mut *servers).enumerate() {
            *plug = plug.filter(|(boot, _)| *boot == server.boot && server.is_up());
            if !server.is_up() {
                continue;
            }
            let (_, socket) = *plug.get_or_insert_with(|| {
                let socket = server.host.sockets.len();
                let says = format!("{CONNECT}{}", Workers::subscriptions(client));
                server.host.connect(socket, &says, rngs);
                (server.boot, socket)
            });
            let socket = &mut server.host.sockets[socket];
            let bytes = std::mem::take(&mut socket.to_client);
            let mut rest = &bytes[..];
            while let Some((line, length)) = server_lines::read(rest).expect("a valid line") {
                trace(*now, || {
                    format!("{client} hears {}", rest[..length].escape_ascii())
                });
                rest = &rest[length..];
                match line {
                    Line::Message(message) => self.workers.hear(&message),
                    Line::Ping => socket.to_server.extend(b"PONG\r\n"),
                    Line::Err(text) => panic!("n{client}: {}", text.escape_ascii()),
                    _ => {}
                }
            }
        }
        for (client, text) in self.workers.take_output() {
            if let Some((_, socket)) = self.plugs[client] {
                trace(*now, || format!("{client} sends {text:?}"));
                let socket = &mut servers[client].host.sockets[socket];
                socket.to_server.extend(text.bytes());
            }
        }
        self.workers.check()
    }
}

impl Stage for Run {
    const PAUSE_MIN: Duration = Duration::from_millis(200);
    const PAUSE_MAX: Duration = Duration::from_secs(1);
    /// A wait ends at a time of day, which a clock may have shown 30 s too early.
    const PATIENCE: Duration = Duration::from_secs(100);

    fn workers(&mut self) -> &mut Workers {
        &mut self.workers
    }

    fn pass(&mut self, time: Duration) -> Kept {
        let end = self.cluster.now.after(time);
        while self.cluster.now < end {
            self.step()?;
        }
        Ok(())
    }
}
