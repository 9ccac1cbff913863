//! Random faults that take more than a minority: all servers lose power, several lose their stores,
//! or no server is left that can take a replica. The other runs never lose data, and their model
//! relies on that. These runs keep only the promises that hold after a loss too.
//!
//! ```text
//! founding ─► (evacuation) ─► fault ─► an intact majority serves ─► healing ─► calm ─► rest
//!                   ▲           ▲               │                                       │
//!                   │           └───────────────┘                                       │
//!                   └───────────────────────────────────────────────────────────────────┘
//! ```
//!
//! | file | what |
//! |---|---|
//! | `faults` | what happens to which servers |
//! | `load` | publishers, and workers that come and go in another account |
//! | `ledger` | what clients were promised, and the rules at rest |

mod faults;
mod ledger;
mod load;

use super::app::{App, bytes_of};
use super::mutant::Mutant;
use super::mutants::assert_noticed;
use super::plan::Plan;
use super::rules::{Checked, Rule};
use super::verdicts::Survey;
use super::world::{Stage, World};
use faults::Outages;
use ledger::Ledger;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use trunkline::consensus::ABSENT_WAIT;
use trunkline::jetstream::api::StreamInfo;
use trunkline::monitor::alerts::stream_rules::stream_alerts;

/// What a run's servers suffer, beside crashes and partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disaster {
    /// Nothing else, so no data is lost.
    Outages,
    LostStores,
    /// An operator evacuates servers, which return with disks that are too small for `S`.
    SmallDisks,
}

#[derive(Clone)]
struct Run {
    app: App,
    disaster: Disaster,
    outages: Rc<RefCell<Outages>>,
    ledger: Rc<RefCell<Ledger>>,
}

/// `S` keeps its messages. `Q` is a work queue, whose consumer `C` another account imports.
const STREAMS: [&str; 2] = ["S", "Q"];

pub(super) const ACCOUNTS: &str = r#"no_auth_user: owner
authorization { timeout: 1000000 }
accounts {
  "$SYS" { users: [{user: operator, password: operator}] }
  OWNER {
    jetstream: enabled, users: [{user: owner, password: owner}]
    exports: [{service: '$JS.API.>', response_type: stream}, {service: '$JS.ACK.>'}]
  }
  GUEST {
    users: [{user: guest, password: guest}]
    imports: [{service: {account: OWNER, subject: '$JS.API.CONSUMER.MSG.NEXT.Q.C'}}
              {service: {account: OWNER, subject: '$JS.ACK.>'}}]
  }
}
"#;

const SEEDS: u64 = 10;
/// Enough for some elections and a client's timeouts, and far below [`ABSENT_WAIT`].
const SERVES_WITHIN: Duration = Duration::from_secs(20);
/// The meta group and a stream may each wait for absent servers.
const RECOVERS_WITHIN: Duration = ABSENT_WAIT.saturating_mul(3);
/// A serving cluster has copied a new consumer's definition to its catalog after this time.
const CATALOGUED_AFTER: Duration = Duration::from_secs(3);

#[test]
fn an_intact_majority_serves_after_each_outage() {
    search(Disaster::Outages);
}

#[test]
fn what_is_lost_with_stores_is_reported() {
    search(Disaster::LostStores);
}

#[test]
fn replicas_without_space_stay_missing_and_raise_an_alert() {
    search(Disaster::SmallDisks);
}

#[test]
fn mistakes_in_disasters_are_caught() {
    catches(Disaster::Outages, Mutant::KeepPulls, &[Rule::NothingStays]);
    catches(Disaster::SmallDisks, Mutant::SilentLack, &[Rule::Health]);
}

#[test]
fn expensive_an_unreported_reuse_of_sequences_is_caught() {
    catches(
        Disaster::LostStores,
        Mutant::TrustSurvivor,
        &[Rule::LossIsReported],
    );
}

fn search(disaster: Disaster) {
    let search = super::search(
        SEEDS,
        |plan| disaster.plan(plan),
        |world| disaster.run(world),
    );
    println!("{:#?}", search.seen);
}

fn catches(disaster: Disaster, mutant: Mutant, rules: &'static [Rule]) {
    assert_noticed(
        mutant,
        rules,
        |plan| disaster.plan(plan),
        |world| disaster.run(world),
    );
}

impl Disaster {
    fn plan(self, plan: Plan) -> Plan {
        // Only a cluster of five keeps its meta group when a stream loses its majority.
        let servers = match (plan.servers, self) {
            (1, Disaster::LostStores) => 5,
            (1, _) => 3,
            (servers, _) => servers,
        };
        Plan {
            disaster: Some(self),
            continues_without_majority: self == Disaster::LostStores,
            ..plan.only(servers, &[], &[])
        }
    }

    fn run(self, world: &mut World) -> Checked {
        let run = Run {
            app: world.app.clone(),
            disaster: self,
            outages: Rc::default(),
            ledger: Rc::default(),
        };
        world.block_on(run.run())
    }
}

impl Run {
    async fn run(self) -> Checked {
        let app = &self.app;
        app.await_health().await?;
        self.create_streams().await?;
        if self.disaster == Disaster::SmallDisks {
            self.outgrow_small_disks().await?;
            app.spawn(self.clone().watch_small_disks());
        }
        self.await_replicas().await?;

        for _ in 0..app.plan.rounds {
            if self.disaster == Disaster::SmallDisks {
                self.evacuate().await?;
            }
            self.storm().await?;
            self.recover().await?;
            self.burst(false).await;
            self.check_at_rest().await?;
        }
        Ok(())
    }

    /// Creates what does not exist.
    async fn create_streams(&self) -> Checked {
        let app = &self.app;
        let messages = json!({"name": "S", "subjects": ["s.*"]});
        app.insist("STREAM.CREATE.S", &app.stream_config(messages))
            .await?;
        let jobs = json!({"name": "Q", "subjects": ["q"], "retention": "workqueue"});
        app.insist("STREAM.CREATE.Q", &app.stream_config(jobs))
            .await?;
        app.insist("CONSUMER.DURABLE.CREATE.Q.C", &durable("Q", "C"))
            .await
            .map(drop)
    }

    async fn storm(&self) -> Checked {
        let app = &self.app;
        app.stage().patience = SERVES_WITHIN;
        let replicas = self.servers_of("S").await?;

        for _ in 0..app.range(2, 6) {
            self.burst(true).await;
            self.strike(&replicas).await;
            self.burst(true).await;

            let durable = self.check_service(&replicas).await?;
            let pause = Duration::from_millis(app.pick(&[100, 1_000, 3_000, 3_000]));
            app.sleep(pause).await;
            if let Some(name) = durable
                && pause >= CATALOGUED_AFTER
            {
                self.ledger.borrow_mut().mark_catalogued(&name);
            }
        }
        Ok(())
    }

    /// A majority that is connected and has its stores serves at once. Returns the name of the
    /// durable consumer that `S` has confirmed.
    async fn check_service(&self, replicas: &BTreeSet<usize>) -> Checked<Option<String>> {
        let app = &self.app;
        let mut intact = self.connected_servers();
        intact.retain(|place| !self.outages.borrow().wiped.contains(place));
        if intact.len() < app.plan.servers {
            intact.retain(|place| !app.stage().cluster.servers[*place].has_torn_write);
        }
        if 2 * intact.len() <= app.plan.servers {
            return Ok(None);
        }
        let client = app.pick(&intact);
        self.insist_on(client, "$JS.API.STREAM.NAMES", b"").await?;
        app.count("serving majorities");

        let intact_replicas = intact.iter().filter(|place| replicas.contains(place));
        if 2 * intact_replicas.count() <= replicas.len() {
            return Ok(None);
        }
        self.publish_surely(client, b"").await?;

        let name = format!("D{}", self.ledger.borrow_mut().next_number());
        let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.S.{name}");
        self.insist_on(client, &subject, &bytes_of(&durable("S", &name)))
            .await?;
        self.ledger.borrow_mut().add_durable(&name);
        Ok(Some(name))
    }

    /// Repeats a request of one client until it succeeds.
    async fn insist_on(&self, client: usize, subject: &str, payload: &[u8]) -> Checked<Value> {
        let mut deadline = self.app.deadline();
        loop {
            let answer = self.app.request(client, [subject, ""], payload).await;
            let answer = answer.map(|heard| heard.json()).unwrap_or_default();
            if answer.is_object() && answer["error"].is_null() {
                return Ok(answer);
            }
            let text = || format!("c{client} gets no service for {subject}: {answer}");
            deadline.pause(Rule::Progress, text).await?;
        }
    }

    /// With all servers back, the cluster serves again without an operator.
    async fn recover(&self) -> Checked {
        let app = &self.app;
        self.heal();
        app.stage().patience = RECOVERS_WITHIN;

        let names = app.stream_names().await?;
        let wiped = self.outages.borrow().wiped.len();
        for stream in STREAMS {
            let exists = names.iter().any(|name| name == stream);
            Rule::Durable.check(exists || wiped == app.plan.servers, || {
                format!("{stream} is gone, although a store was left")
            })?;
        }
        if names.is_empty() {
            app.count("new clusters");
            self.ledger.borrow_mut().forget_streams();
        }

        self.create_streams().await?;
        self.await_replicas().await
    }

    /// Waits until each stream has all its replicas, or raises the alert for those that no server
    /// can take.
    async fn await_replicas(&self) -> Checked {
        let app = &self.app;
        let usable_servers = app.plan.servers - self.outages.borrow().evacuated.len();
        let may_lack = usable_servers < app.plan.replicas;
        app.await_state(Rule::Health, |stage| {
            let mut streams = STREAMS.into_iter();
            streams.find_map(|stream| replica_fault(stage, stream, may_lack))
        })
        .await?;

        if !may_lack {
            app.await_health().await?;
        }
        app.await_quiet().await
    }

    /// No monitor shows a stream while it moves between shards.
    async fn await_leader(&self, stream: &str) -> Checked<Led> {
        let mut deadline = self.app.deadline();
        loop {
            if let Some(led) = Led::find(&self.app.stage(), stream) {
                return Ok(led);
            }
            let text = || format!("{stream} has no leader");
            deadline.pause(Rule::Progress, text).await?;
        }
    }

    async fn servers_of(&self, stream: &str) -> Checked<BTreeSet<usize>> {
        let led = self.await_leader(stream).await?;
        let followers = led.info.cluster.iter().flat_map(|group| &group.replicas);
        let names: Vec<&str> = followers.map(|peer| &*peer.name).collect();

        let servers = &self.app.stage().cluster.servers;
        let places = (0..servers.len())
            .filter(|place| *place == led.leader || names.contains(&&*servers[*place].name));
        Ok(places.collect())
    }
}

/// What the monitor of a stream's leader shows.
struct Led {
    leader: usize,
    info: StreamInfo,
    has_replica_alert: bool,
}

impl Led {
    fn find(stage: &Stage, stream: &str) -> Option<Led> {
        for (place, server) in stage.cluster.servers.iter().enumerate() {
            if !server.is_up() {
                continue;
            }
            let survey = Survey::of(server);
            let Some(info) = survey.streams().find(|info| info.config.name == stream) else {
                continue;
            };
            if info.cluster.iter().any(|group| group.leader == server.name) {
                let mut alerts = stream_alerts(info, None, &[]);
                if stage.plan.mutant == Mutant::SilentLack {
                    alerts.clear();
                }
                return Some(Led {
                    leader: place,
                    info: info.clone(),
                    has_replica_alert: alerts.iter().any(|alert| alert.kind == "replica_missing"),
                });
            }
        }
        None
    }
}

fn replica_fault(stage: &Stage, stream: &str, may_lack: bool) -> Option<String> {
    let Some(led) = Led::find(stage, stream) else {
        return Some(format!("{stream} has no leader"));
    };
    let group = led.info.cluster.as_ref().expect("it has a leader");
    if !group.replicas.iter().all(|peer| peer.current) {
        return Some(format!("{stream} has {:?}", group.replicas));
    }

    let count = group.replicas.len() + 1;
    let is_reported_lack = count < stage.plan.replicas && may_lack && led.has_replica_alert;
    if count == stage.plan.replicas || is_reported_lack {
        return None;
    }
    Some(format!(
        "{stream} has {count} replicas, and an alert: {}",
        led.has_replica_alert
    ))
}

/// The request for a durable pull consumer.
fn durable(stream: &str, name: &str) -> Value {
    let config = json!({"durable_name": name, "ack_policy": "explicit", "ack_wait": 700_000_000});
    json!({"stream_name": stream, "config": config})
}
