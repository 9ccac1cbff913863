//! A fault is any harm to any group of servers. It lasts until a later fault begins by healing all,
//! so faults pile up.

use super::{Disaster, Led, Run};
use crate::storage::app::bytes_of;
use crate::storage::disks::Backup;
use crate::storage::rules::{Checked, Rule};
use crate::storage::seen::trace;
use crate::storage::server::End;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[derive(Debug, Default)]
pub(super) struct Outages {
    /// The servers without links.
    cut_off: BTreeSet<usize>,
    /// The servers that have lost their stores since the last rest.
    pub(super) wiped: BTreeSet<usize>,
    /// The servers that have a small disk from their next start on.
    pub(super) evacuated: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Harm {
    End(End),
    CutOff,
    Wipe,
}

#[derive(Clone, Copy, Debug)]
enum Victims {
    One,
    All,
    AllButOne,
    /// The leader of `S`.
    Leader,
    /// The replicas of `S` that are running and have links.
    ConnectedReplicas,
    /// The servers that still have their stores.
    Intact,
}

const SMALL_DISK_BYTES: u64 = 256 << 10;
/// A fault waits up to this many steps for a write that it can interrupt.
const STEPS_TO_WRITE: u32 = 100;

impl Outages {
    /// Whether a group of this size may have lost committed entries.
    pub(super) fn may_have_lost_majority(&self, voters: usize) -> bool {
        2 * self.wiped.len() >= voters
    }
}

impl Run {
    /// `replicas` are the servers of `S`.
    pub(super) async fn strike(&self, replicas: &BTreeSet<usize>) {
        let app = &self.app;
        for _ in 0..STEPS_TO_WRITE {
            if self.is_writing() && app.chance(50) {
                break;
            }
            app.next_step().await;
        }

        let (harm, victims) = self.some_fault();
        let places = self.places_of(victims, replicas);
        trace(app.now(), || format!("FAULT {harm:?} of {places:?}"));
        if app.chance(30) {
            self.heal();
        }
        for place in &places {
            self.harm(*place, harm);
        }

        if matches!(harm, Harm::CutOff) || places.is_empty() {
            return;
        }
        let absent = app.pick(&places);
        let stays_away = app.chance(if matches!(harm, Harm::Wipe) { 15 } else { 60 });
        for place in places {
            if place != absent || !stays_away {
                app.stage().cluster.servers[place].down_until = MonoTime::ZERO;
            }
        }
    }

    fn is_writing(&self) -> bool {
        let stage = self.app.stage();
        let mut servers = stage.cluster.servers.iter();
        servers.any(|server| server.disks.can_work())
    }

    fn some_fault(&self) -> (Harm, Victims) {
        use Victims::{All, AllButOne, ConnectedReplicas, Intact, Leader, One};
        let app = &self.app;
        if self.disaster == Disaster::LostStores && app.chance(45) {
            let victims = [One, AllButOne, ConnectedReplicas, ConnectedReplicas, Intact];
            return (Harm::Wipe, app.pick(&victims));
        }
        if app.chance(30) {
            return (Harm::CutOff, app.pick(&[One, Leader, Leader]));
        }
        let how = app.pick(&[End::Stopped, End::Killed, End::PowerCut, End::PowerCut]);
        let victims = [One, Leader, ConnectedReplicas, All, All];
        (Harm::End(how), app.pick(&victims))
    }

    fn places_of(&self, victims: Victims, replicas: &BTreeSet<usize>) -> Vec<usize> {
        let mut places: Vec<usize> = (0..self.app.plan.servers).collect();
        let one = self.app.pick(&places);
        match victims {
            Victims::One => places = vec![one],
            Victims::All => {}
            Victims::AllButOne => places.retain(|place| *place != one),
            Victims::Leader => {
                let led = Led::find(&self.app.stage(), "S");
                places = vec![led.map_or(one, |led| led.leader)];
            }
            Victims::ConnectedReplicas => {
                places = self.connected_servers();
                places.retain(|place| replicas.contains(place));
            }
            Victims::Intact => places.retain(|place| !self.outages.borrow().wiped.contains(place)),
        }
        places
    }

    fn harm(&self, place: usize, harm: Harm) {
        let cluster = &mut self.app.stage().cluster;
        let mut outages = self.outages.borrow_mut();
        match harm {
            Harm::End(how) => cluster.end(place, how, MonoTime::NEVER),
            Harm::CutOff => {
                outages.cut_off.insert(place);
                for other in 0..cluster.servers.len() {
                    cluster.links.sever(place, other, MonoTime::NEVER);
                }
            }
            Harm::Wipe => {
                outages.wiped.insert(place);
                cluster.end(place, End::PowerCut, MonoTime::NEVER);
                cluster.servers[place].disks.put_back(&Backup::default());
                cluster.links.wiretap.has_fork = true;
            }
        }
    }

    pub(super) fn heal(&self) {
        trace(self.app.now(), || "HEALING".to_owned());
        self.app.stage().cluster.heal(None);
        self.outages.borrow_mut().cut_off.clear();
    }

    /// The servers that run and have links.
    pub(super) fn connected_servers(&self) -> Vec<usize> {
        let stage = self.app.stage();
        let outages = self.outages.borrow();
        let servers = &stage.cluster.servers;
        (0..servers.len())
            .filter(|place| servers[*place].is_up() && !outages.cut_off.contains(place))
            .collect()
    }

    pub(super) async fn outgrow_small_disks(&self) -> Checked {
        let payload = vec![b'x'; 60_000];
        for _ in 0..=SMALL_DISK_BYTES / 50_000 {
            self.publish_surely(0, &payload).await?;
        }
        Ok(())
    }

    /// Empties a server of `S`, unless `S` already lacks a replica.
    pub(super) async fn evacuate(&self) -> Checked {
        let app = &self.app;
        let servers = Vec::from_iter(self.servers_of("S").await?);
        if servers.len() < app.plan.replicas {
            return Ok(());
        }
        let place = app.pick(&servers);
        trace(app.now(), || format!("n{place} is evacuated"));

        let operator = self.log_in("operator");
        let request = bytes_of(&json!({"peer": format!("n{place}")}));
        self.insist_on(operator, "$JS.API.SERVER.EVACUATE", &request)
            .await?;
        self.log_out(operator);
        app.await_state(Rule::Progress, |stage| {
            let streams = stage.cluster.servers[place].disks.streams();
            (!streams.is_empty()).then(|| format!("n{place} still has {streams:?}"))
        })
        .await?;

        self.outages.borrow_mut().evacuated.insert(place);
        self.shrink_disk(place);
        app.count("evacuations");
        self.await_replicas().await
    }

    fn shrink_disk(&self, place: usize) {
        let options = &mut self.app.stage().cluster.servers[place].options;
        let jetstream = options.jetstream.as_mut().expect("it is enabled");
        jetstream.max_file_store = Some(SMALL_DISK_BYTES);
    }

    /// No server gets a stream that is larger than its `max_file_store`.
    pub(super) async fn watch_small_disks(self) -> Checked {
        loop {
            self.app.sleep(Duration::from_millis(100)).await;
            for place in &self.outages.borrow().evacuated {
                let streams = self.app.stage().cluster.servers[*place].disks.streams();
                Rule::Room.check(streams.iter().all(|name| name != "S"), || {
                    format!("n{place} gets S, which is larger than its store")
                })?;
            }
        }
    }
}
