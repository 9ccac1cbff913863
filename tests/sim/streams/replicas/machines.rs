//! Runs in which the machines change under their servers: a store is put back from an older copy,
//! a clock is stepped, or a server is suspended. One client makes one request at a time.

use super::cluster::Cluster;
use super::plan::{Checked, Mutant, Plan, Rule, trace};
use super::server::End;
use crate::chance::{Rngs, chance, pick, range};
use crate::server_lines::{self, Line};
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::Now;
use trunkline::base::keyed;

const SEEDS: u64 = 15;
const HOUR: u32 = 3600;
const PATIENCE: Duration = Duration::from_secs(60);
/// Without frames for so long, the groups rest.
const QUIET_FOR: Duration = Duration::from_millis(1_200);

pub(super) fn keeps_its_rules(story: fn(&mut Run) -> Checked) {
    let fails = |seed: &u64| {
        let outcome = story(&mut Run::new(*seed, Mutant::None));
        outcome
            .inspect_err(|why| println!("SIM_SEED={seed}: {why:?}"))
            .is_err()
    };
    let failed: Vec<u64> = crate::seeds(SEEDS).filter(fails).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

pub(super) fn is_noticed(story: fn(&mut Run) -> Checked, mutant: Mutant, rule: Rule) {
    let mut broken = (0..SEEDS).filter_map(|seed| story(&mut Run::new(seed, mutant)).err());
    assert!(
        broken.any(|it| it.rule == rule),
        "{mutant:?} never breaks {rule:?}"
    );
}

#[test]
fn replicas_are_equal_again_after_a_fork() {
    keeps_its_rules(Run::fork);
}

#[test]
fn a_fork_that_no_member_checks_for_is_noticed() {
    is_noticed(Run::fork, Mutant::UncheckedHistory, Rule::ReplicasAgree);
}

#[test]
fn messages_expire_by_the_clocks_of_a_majority() {
    keeps_its_rules(Run::wrong_clocks);
}

#[test]
fn a_leader_that_goes_by_its_own_clock_is_noticed() {
    is_noticed(Run::wrong_clocks, Mutant::OwnClock, Rule::NothingLost);
}

#[test]
fn spared_messages_and_renewed_lifetimes_outlast_their_leaders() {
    keeps_its_rules(Run::last_messages);
}

#[test]
fn a_stepdown_costs_no_publish() {
    keeps_its_rules(Run::stepdowns);
}

#[derive(Debug)]
pub(super) struct Run {
    pub(super) cluster: Cluster,
    /// Makes each payload another one.
    published: u32,
    /// Those of earlier requests, each with its server and the start of that.
    sockets: Vec<(usize, u32, usize)>,
}

impl Run {
    fn new(seed: u64, mutant: Mutant) -> Run {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let plan = Plan {
            servers: 3,
            victim: None,
            ..Plan::new(mutant, &mut rngs.workload)
        };
        Run {
            cluster: Cluster::new(&plan, rngs),
            published: 0,
            sockets: Vec::new(),
        }
    }

    /// Two servers commit changes. One of them forgets these, and goes on with the third.
    fn fork(&mut self) -> Checked {
        let most = *pick(&mut self.cluster.rngs.workload, &[-1, -1, 1, 3]);
        self.create(json!({"max_msgs_per_subject": most}))?;
        self.publish_some(1)?;
        self.settle()?;
        let first = self.cluster.rngs.faults.below(3) as usize;
        let [keeper, restored, absent] = [0, 1, 2].map(|place| (first + place) % 3);
        self.end(&[restored, absent]);
        let backup = self.cluster.servers[restored].store.backup();
        self.cluster.heal(Some(absent));
        self.change_some()?;
        match chance(&mut self.cluster.rngs.faults, 30) {
            true => self.cluster.servers[keeper].paused_until = Now::NEVER,
            false => self.end(&[keeper]),
        }
        self.end(&[restored]);
        trace(self.cluster.now, || {
            format!("n{restored} gets an old store")
        });
        self.cluster.servers[restored].store.put_back(&backup);
        self.cluster.links.wiretap.has_fork = true;
        for place in [restored, absent] {
            self.cluster.servers[place].down_until = Now::ZERO;
        }
        self.change_some()?;
        self.cluster.heal(None);
        if chance(&mut self.cluster.rngs.workload, 50) {
            self.publish_some(1)?;
        }
        self.settle()?;
        self.compare_replicas()
    }

    /// Stops the servers.
    pub(super) fn compare_replicas(&mut self) -> Checked {
        let Cluster {
            servers, now, rngs, ..
        } = &mut self.cluster;
        let mut contents = Vec::new();
        for server in servers {
            server.end(End::Stopped, *now, rngs);
            let content = server.store.content("S").expect("it has a replica");
            contents.push(content.expect("nothing is damaged"));
        }
        let difference = contents.iter().find_map(|it| it.difference(&contents[0]));
        Rule::ReplicasAgree.check(difference.is_none(), || format!("{difference:?}"))
    }

    /// One clock at a time is wrong. At the end, all servers sleep for longer than `max_age`.
    fn wrong_clocks(&mut self) -> Checked {
        self.create(json!({"max_age": u64::from(HOUR) * 1_000_000_000}))?;
        self.set_clocks(&[0, 1, 2], 10 * HOUR)?;
        for _ in 0..2 {
            self.publish_some(1)?;
            let (rng, now) = (&mut self.cluster.rngs.faults, self.cluster.now);
            let (place, hours) = (rng.below(3) as usize, *pick(rng, &[0, 8, 12, 100_000]));
            if chance(rng, 30) {
                self.cluster.servers[place].paused_until = now.after(Duration::from_secs(3));
            }
            self.set_clocks(&[place], hours * HOUR)?;
            self.publish_some(0)?;
            self.insist("$JS.API.STREAM.LEADER.STEPDOWN.S", "", |_| true)?;
            self.publish_some(1)?;
            self.settle()?;
            self.set_clocks(&[place], 10 * HOUR)?;
        }
        let state = &self.info(|_| true)?["state"];
        Rule::NothingLost.check(state["messages"] == state["last_seq"], || state.to_string())?;
        self.set_clocks(&[0, 1, 2], 12 * HOUR)?;
        self.info(|info| info["state"]["messages"] == 0).map(drop)
    }

    /// `s.0` to `s.3` keep their last messages. Each value of `s.ttl` has the TTL of the first.
    fn last_messages(&mut self) -> Checked {
        self.create(
            json!({"max_age": u64::from(HOUR) * 1_000_000_000, "allow_msg_ttl": true,
            "metadata": {"trunkline.keep_last": "true", "trunkline.renew_ttl": "true"}}),
        )?;
        self.insist("s.ttl", "NATS/1.0\r\nNats-TTL: 3h\r\n\r\n", |_| true)?;
        for number in 0..4 {
            self.insist(&format!("s.{number}"), "", |_| true)?;
        }
        for round in 1..=3 {
            let place = self.cluster.rngs.faults.below(3) as usize;
            self.end(&[place]);
            self.publish_some(0)?;
            self.insist("s.ttl", "", |_| true)?;
            self.cluster.heal(None);
            self.settle()?;
            self.set_clocks(&[0, 1, 2], 2 * round * HOUR)?;
            self.info(|it| it["state"]["messages"] == 5 && it["state"]["num_subjects"] == 5)?;
        }
        self.set_clocks(&[0, 1, 2], 10 * HOUR)?;
        self.info(|it| it["state"]["messages"] == 4).map(drop)
    }

    fn stepdowns(&mut self) -> Checked {
        self.create(json!({}))?;
        for _ in 0..3 {
            self.insist("$JS.API.STREAM.LEADER.STEPDOWN.S", "", |_| true)?;
            for _ in 0..10 {
                self.published += 1;
                let ack = self.ask("s.0", "")?.unwrap_or_default();
                Rule::Progress.check(ack["seq"] == self.published, || ack.to_string())?;
            }
        }
        Ok(())
    }

    pub(super) fn set_clocks(&mut self, places: &[usize], seconds_ahead: u32) -> Checked {
        for place in places {
            self.cluster.servers[*place].set_clock(seconds_ahead, self.cluster.now);
        }
        self.pass(Duration::from_millis(500))
    }

    pub(super) fn create(&mut self, mut config: Value) -> Checked {
        (config["name"], config["subjects"]) = (json!("S"), json!(["s.*"]));
        config["num_replicas"] = json!(3);
        self.insist("$JS.API.STREAM.CREATE.S", &config.to_string(), |_| true)?;
        self.settle()
    }

    fn end(&mut self, places: &[usize]) {
        let Cluster {
            servers, now, rngs, ..
        } = &mut self.cluster;
        for place in places {
            let how = *pick(
                &mut rngs.faults,
                &[End::Stopped, End::Killed, End::PowerCut],
            );
            servers[*place].end(how, *now, rngs);
            servers[*place].down_until = Now::NEVER;
        }
    }

    fn publish_some(&mut self, least: u32) -> Checked {
        for _ in 0..range(&mut self.cluster.rngs.workload, least, 6) {
            self.published += 1;
            let subject = format!("s.{}", self.cluster.rngs.workload.below(4));
            self.insist(&subject, &format!("{:04}", self.published), |_| true)?;
        }
        Ok(())
    }

    /// Publishes or purges. Then the group may rest, and free its entries.
    fn change_some(&mut self) -> Checked {
        self.info(|_| true)?;
        self.publish_some(0)?;
        if chance(&mut self.cluster.rngs.workload, 30) {
            self.insist("$JS.API.STREAM.PURGE.S", r#"{"filter":"s.0"}"#, |_| true)?;
        }
        let millis = *pick(&mut self.cluster.rngs.clock, &[0, 300, 8_000]);
        self.pass(Duration::from_millis(millis))
    }

    /// Waits until no frames are sent, and all replicas are current.
    pub(super) fn settle(&mut self) -> Checked {
        self.info(|info| {
            let others = info["cluster"]["replicas"].as_array();
            others.is_some_and(|all| all.iter().filter(|it| it["current"] == true).count() == 2)
        })?;
        let end = self.cluster.now.after(PATIENCE);
        while self.cluster.now < self.cluster.links.wiretap.last_frame_at.after(QUIET_FOR) {
            Rule::Rest.check(self.cluster.now < end, || {
                "frames are still sent".to_owned()
            })?;
            self.step()?;
        }
        Ok(())
    }

    /// A server with unread bytes is never quiet, and the time would pass in tiny steps.
    pub(super) fn step(&mut self) -> Checked {
        for (place, boot, socket) in &self.sockets {
            let server = &mut self.cluster.servers[*place];
            if server.is_up() && server.boot == *boot {
                server.host.sockets[*socket].to_client.clear();
            }
        }
        self.cluster.step()
    }

    pub(super) fn pass(&mut self, time: Duration) -> Checked {
        let end = self.cluster.now.after(time);
        while self.cluster.now < end {
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn info(&mut self, is_right: impl Fn(&Value) -> bool) -> Checked<Value> {
        let has_leader = |info: &Value| info["cluster"]["leader"].is_string() && is_right(info);
        self.insist("$JS.API.STREAM.INFO.S", "", has_leader)
    }

    /// Asks random servers until an answer is no error, and is right.
    pub(super) fn insist(
        &mut self,
        subject: &str,
        body: &str,
        is_right: impl Fn(&Value) -> bool,
    ) -> Checked<Value> {
        let (end, mut last) = (self.cluster.now.after(PATIENCE), None);
        while self.cluster.now < end {
            match self.ask(subject, body)? {
                Some(answer) if answer["error"].is_null() && is_right(&answer) => {
                    return Ok(answer);
                }
                other => last = other.or(last),
            }
            self.pass(Duration::from_millis(200))?;
        }
        Err(Rule::Progress.broken(format!("{subject}: {}", last.unwrap_or_default())))
    }

    pub(super) fn ask(&mut self, subject: &str, body: &str) -> Checked<Option<Value>> {
        let Cluster {
            servers, now, rngs, ..
        } = &mut self.cluster;
        let (place, inbox) = (rngs.workload.below(3) as usize, rngs.workload.next_u64());
        let (server, end) = (&mut servers[place], now.after(Duration::from_secs(1)));
        if !server.is_up() || server.paused_until > *now {
            return Ok(None);
        }
        let (socket, bytes) = (server.host.sockets.len(), body.len());
        let line = match body.starts_with("NATS/1.0") {
            true => format!("HPUB {subject} in.{inbox} {bytes}"),
            false => format!("PUB {subject} in.{inbox}"),
        };
        let says = format!(
            "CONNECT {{\"verbose\":false,\"headers\":true}}\r\nSUB in.{inbox} 1\r\n\
             {line} {bytes}\r\n{body}\r\n"
        );
        server.host.connect(socket, &says, rngs);
        self.sockets.push((place, server.boot, socket));
        while self.cluster.now < end {
            self.cluster.step()?;
            let heard =
                std::mem::take(&mut self.cluster.servers[place].host.sockets[socket].to_client);
            let mut rest = &heard[..];
            while let Some((line, length)) = server_lines::read(rest).expect("a valid line") {
                if let Line::Message(message) = line {
                    let answer = message.payload.escape_ascii();
                    trace(self.cluster.now, || format!("{subject} {body}: {answer}"));
                    return Ok(serde_json::from_slice(message.payload).ok());
                }
                rest = &rest[length..];
            }
        }
        Ok(None)
    }
}
