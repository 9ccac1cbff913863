//! Scripts in the same world, for what random faults hardly ever bring about. In most, three
//! servers have the stream `S`, and one client makes one request at a time.
//!
//! | file | what happens |
//! |---|---|
//! | `machines` | a store is put back from an older copy, or a clock is stepped |
//! | `power_cuts` | what was written and not flushed is lost |
//! | `damage` | any file of any server is damaged |
//! | `moves` | a fault or an operator strikes while a replica moves |
//! | `majorities` | a group loses its majority, or a stream its only server |
//! | `outages` | random faults that outlast every timeout, beside an operator's commands |
//! | `stepdowns` | a leader steps down after every step of a feature |
//! | `operator` | what the stories see of the servers, and do to them |
//! | `narrow_leaf` | copies and dead letters cross a narrow link to a leaf node |
//! | `late_acks` | an ack comes after a crash has forgotten its delivery |
//! | `commit_notices` | a client publishes as soon as it has an ack, or pauses first |

mod commit_notices;
mod damage;
mod late_acks;
mod machines;
mod majorities;
mod moves;
mod narrow_leaf;
mod operator;
mod outages;
mod power_cuts;
mod stepdowns;

use super::app::App;
use super::model::stream::Message;
use super::mutant::Mutant;
use super::plan::Plan;
use super::rules::{Checked, Rule};
use super::server::End;
use super::world::World;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;

const SEEDS: u64 = 15;

/// A story loses data on purpose, and says itself what the verdicts must be.
const JUDGED: &[Rule] = &[
    Rule::OneLeader,
    Rule::VotesStay,
    Rule::CommittedStays,
    Rule::Answered,
];

fn three_servers(plan: Plan) -> Plan {
    plan.only(3, &[], &[])
}

fn tell(world: &mut World, story: impl AsyncFn(App) -> Checked + 'static) -> Checked {
    world.stage().patience = Duration::from_secs(60);
    world.stage().judged.get_or_insert(JUDGED);
    let app = world.app.clone();
    world.block_on(async move { story(app).await })
}

fn keeps_its_rules(story: impl AsyncFn(App) -> Checked + Copy + 'static) {
    super::search(SEEDS, three_servers, |world| tell(world, story));
}

/// For stories that last minutes, or need another cluster.
fn keeps_its_rules_in(
    seeds: u64,
    servers: usize,
    focus: fn(&mut Plan),
    story: impl AsyncFn(App) -> Checked + Copy + 'static,
) {
    let focus = |plan: Plan| {
        let mut plan = plan.only(servers, &[], &[]);
        focus(&mut plan);
        plan
    };
    super::search(seeds, focus, |world| tell(world, story));
}

fn is_noticed(
    story: impl AsyncFn(App) -> Checked + Copy + 'static,
    mutant: Mutant,
    rules: &'static [Rule],
) {
    super::mutants::assert_noticed(mutant, rules, three_servers, |world| tell(world, story));
}

async fn create(app: &App, mut config: Value) -> Checked {
    config["name"] = json!("S");
    config["subjects"] = json!(["s.*"]);
    app.await_health().await?;
    app.create_stream(config).await?;
    settle(app).await
}

/// Waits until all replicas are current, and no frames are sent.
async fn settle(app: &App) -> Checked {
    app.settle().await?;
    app.await_quiet().await
}

async fn info(app: &App, is_right: impl Fn(&Value) -> bool) -> Checked<Value> {
    let suits = |info: &Value| info["cluster"]["leader"].is_string() && is_right(info);
    app.call_until("STREAM.INFO.S", &Value::Null, suits).await
}

/// Publishes a new message once. Returns its sequence, if it is acknowledged.
async fn try_publish(app: &App) -> Checked<Option<u64>> {
    let number = app.new_message("S", Message::to("s.0"), 9);
    app.store("S", number, app.some_client()).await
}

/// Publishes new messages until one is acknowledged.
async fn publish(app: &App) -> Checked<u64> {
    let mut deadline = app.deadline();
    loop {
        match try_publish(app).await? {
            Some(sequence) => return Ok(sequence),
            None => {
                deadline
                    .pause(Rule::Progress, || "S takes no message".to_owned())
                    .await?
            }
        }
    }
}

/// The server stays down until the faults end.
fn end(app: &App, place: usize, how: End) {
    app.stage().cluster.end(place, how, MonoTime::NEVER);
}

fn heal(app: &App) {
    app.stage().cluster.heal(None);
}

async fn set_clocks(app: &App, places: &[usize], hours_ahead: u64) {
    for place in places {
        let cluster = &mut app.stage().cluster;
        cluster.servers[*place].set_clock(Duration::from_secs(hours_ahead * 3600), cluster.now);
    }
    app.sleep(Duration::from_millis(500)).await;
}

/// Stops the servers, and compares their files.
fn compare_replicas(app: &App) -> Checked {
    let mut contents = Vec::new();
    for place in 0..3 {
        end(app, place, End::Stopped);
        let content = app.stage().cluster.servers[place].disks.content("S");
        contents.push(
            content
                .expect("it has a replica")
                .expect("nothing is damaged"),
        );
    }
    let difference = contents.iter().find_map(|it| it.difference(&contents[0]));
    Rule::ReplicasAgree.check(difference.is_none(), || format!("{difference:?}"))
}
