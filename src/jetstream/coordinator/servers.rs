//! Beats, and the roster that follows from them. *Control path.*
//!
//! A server is up while its beats come, say that it hears this server too, and its links are open.

use super::Coordinator;
use super::Network;
use super::left_out::Declined;
use crate::cluster::messages::{self, Figures};
use crate::cluster::{BEAT_EVERY, subjects};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::{Members, Peer, Presence, Roster};

/// What a server tells all others, four times a second.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Beat {
    pub(super) name: String,
    pub(super) cluster_name: String,
    pub(super) boot: u64,
    tags: Vec<String>,
    is_leaving: bool,
    pub(super) capacity: [u64; 2],
    /// Its disk has had something to write for [`STALL_MIN`], and has finished nothing.
    pub(super) is_stalled: bool,
    /// The boots of the servers whose beats it gets.
    hears: Vec<u64>,
    /// 0: it is in none.
    pub(super) cluster: u64,
    /// The number of the catalog's group, and the term and the index of its last entry there.
    pub(super) log: (u64, u64, u64),
    /// Its catalog has had a majority of the configured servers.
    pub(super) is_established: bool,
    /// Until then: those who have founded it.
    pub(super) founders: Members,
    /// Without a cluster: the id that it would have as a founder, and the founders that it wants.
    pub(super) offer: (u64, u64),
    /// If it leads the catalog: its term, and what is committed.
    pub(super) lead: Option<(u64, u64)>,
    pub(super) is_rescuing: bool,
    /// How many replicated streams it leads.
    pub(super) leads: usize,
    /// How many streams it has for adoption.
    pub(super) offers: usize,
    /// Those that the cluster has declined.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) declined: Vec<Declined>,
    /// How many servers of its routes have no JetStream.
    pub(super) plain_servers: usize,
    /// These figures of the streams that it leads have changed since its last beat.
    figures: Vec<Figures>,
    /// The streams whose lead it hands over because an operator has asked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stepdowns: Vec<u64>,
    /// It can read [`messages::Control::Redefined`]. Earlier versions cannot.
    pub(super) takes_definitions: bool,
}

#[derive(Debug)]
pub(super) struct Heard {
    pub(super) beat: Beat,
    pub(super) at: Now,
    /// Its beats come, and its links are open.
    is_heard: bool,
    /// Since when it and this server hear each other.
    pub(super) up_since: Option<Now>,
}

#[derive(Debug, Default)]
pub(super) struct Servers {
    pub(super) heard: BTreeMap<Peer, Heard>,
    /// `None`: at once.
    beat_at: Option<Now>,
    /// No server counts as silent before.
    pub(super) patient_until: Now,
    /// The progress of this server's disk while it has work, and the beat that has first seen it.
    disk_progress: Option<(u64, Now)>,
}

const SILENCE_MAX: Duration = Duration::from_millis(1500);
const STALL_MIN: Duration = Duration::from_secs(1);
const SERVERS_MAX: usize = 2048;

impl Servers {
    /// A beat that is much too late means that this server has stood still. The beats of the others
    /// then wait in its sockets.
    pub(super) fn note_run(&mut self, now: Now) {
        if self.beat_at.is_some_and(|at| now.since(at) > BEAT_EVERY) {
            self.patient_until = now.after(2 * BEAT_EVERY);
        }
    }

    pub(super) fn beat_soon(&mut self) {
        self.beat_at = None;
    }

    pub(super) fn beat_within(&mut self, now: Now, wait: Duration) {
        self.beat_at = self.beat_at.map(|at| at.min(now.after(wait)));
    }

    /// The other servers that are up, of any cluster.
    pub(super) fn up(&self) -> impl Iterator<Item = (Peer, &Beat)> + Clone {
        let up = self.heard.iter().filter(|(_, one)| one.up_since.is_some());
        up.map(|(peer, one)| (*peer, &one.beat))
    }

    pub(super) fn next_time(&self) -> Now {
        let heard = self.heard.values().filter(|one| one.is_heard);
        let silences = heard.map(|one| one.at.after(SILENCE_MAX).max(self.patient_until));
        silences.fold(self.beat_at.unwrap_or(Now::ZERO), Now::min)
    }
}

impl Coordinator {
    pub(super) fn take_beat(&mut self, bytes: &[u8]) {
        let Some(mut beat) = messages::read::<Beat>(bytes) else {
            return self.warn_once("A beat of another server cannot be read, and is ignored");
        };
        if beat.boot == self.boot {
            return;
        }
        let (peer, now) = (Peer::named(&beat.name), self.time.now);
        let known = self.servers.heard.get(&peer);
        let is_twin = known.is_some_and(|known| known.is_heard && known.beat.boot != beat.boot);
        if peer == self.roster.me || is_twin {
            // After a power cut, the beats of a server may overtake the end of its old links.
            if known.is_none_or(|known| now.since(known.at) < 2 * BEAT_EVERY) {
                let name = &beat.name;
                self.warn_once(&format!(
                    "Two servers have the name {name:?}: the later one takes no part in JetStream \
                     until it has a server_name of its own"
                ));
            }
            return;
        }
        if known.is_none() && self.servers.heard.len() >= SERVERS_MAX {
            return;
        }
        let is_new = known.is_none_or(|known| {
            !known.is_heard || known.beat.offer != beat.offer || known.beat.cluster != beat.cluster
        });
        let up_since = known
            .filter(|known| known.beat.boot == beat.boot)
            .and_then(|it| it.up_since);
        if beat.cluster == self.roster.cluster {
            self.take_figures(peer, std::mem::take(&mut beat.figures));
            for number in std::mem::take(&mut beat.stepdowns) {
                self.note_stepdown(number);
            }
        }
        if is_new {
            self.servers.beat_soon();
        }
        self.servers.heard.insert(
            peer,
            Heard {
                beat,
                at: now,
                is_heard: true,
                up_since,
            },
        );
    }

    /// Finds out which servers are up, and tells the hosts if that has changed.
    pub(super) fn review_servers(&mut self, network: &mut dyn Network) {
        let (now, boot, patient_until) = (self.time.now, self.boot, self.servers.patient_until);
        for one in self.servers.heard.values_mut().filter(|one| one.is_heard) {
            one.is_heard = one.at.after(SILENCE_MAX).max(patient_until) > now
                && network.has_receiver(&subjects::presence(one.beat.boot));
            let is_up = one.is_heard && one.beat.hears.contains(&boot);
            one.up_since = is_up.then(|| one.up_since.unwrap_or(now));
        }
        let roster = self.present_roster();
        if roster == *self.roster {
            return;
        }
        for (peer, server) in roster
            .servers
            .iter()
            .filter(|(peer, _)| **peer != roster.me)
        {
            let before = self
                .roster
                .servers
                .get(peer)
                .is_some_and(|before| before.is_up);
            if before != server.is_up {
                let (level, what) = if before {
                    (Level::Warn, "down")
                } else {
                    (Level::Info, "up")
                };
                self.log(
                    level,
                    format!("JetStream server {:?} is {what}", server.name),
                );
                if server.is_up {
                    self.usage.tell_all_again = true;
                }
            }
        }
        self.roster = Arc::new(roster);
        self.tell_homes_of_roster();
        self.held.retry_soon();
        if let Some(seat) = &mut self.seat {
            seat.replica.group.look_around(now);
        }
        if let Some(lead) = &mut self.lead {
            lead.must_review = true;
        }
    }

    fn present_roster(&self) -> Roster {
        let (me, setup) = (self.roster.me, &self.setup);
        let cluster = self.seat.as_ref().map_or(self.membership.cluster, |seat| {
            seat.replica.group.identity().cluster
        });
        let mut servers = BTreeMap::new();
        for (peer, record) in self.seat.iter().flat_map(|seat| &seat.catalog.servers) {
            servers.insert(
                *peer,
                Presence {
                    name: record.name.clone(),
                    cluster_name: record.cluster_name.clone(),
                    ..Presence::default()
                },
            );
        }
        for (peer, Heard { beat, up_since, .. }) in &self.servers.heard {
            if beat.cluster == cluster && cluster != 0 {
                servers.insert(
                    *peer,
                    Presence {
                        name: beat.name.clone(),
                        cluster_name: beat.cluster_name.clone(),
                        tags: beat.tags.clone(),
                        boot: beat.boot,
                        is_up: up_since.is_some(),
                        is_leaving: beat.is_leaving,
                    },
                );
            }
        }
        servers.insert(
            me,
            Presence {
                name: setup.server.name.clone(),
                cluster_name: setup.cluster_name.clone(),
                tags: setup.tags.clone(),
                boot: self.boot,
                is_up: true,
                is_leaving: self.is_leaving(),
            },
        );
        // Earlier versions name no cluster, and have no gateways.
        if setup.gateways.is_empty() {
            let is_own = |it: &Presence| ["", &setup.cluster_name].contains(&&*it.cluster_name);
            if servers.values().all(is_own) {
                for server in servers.values_mut().filter(|it| it.cluster_name.is_empty()) {
                    server.cluster_name.clone_from(&setup.cluster_name);
                }
            }
        }
        let (cluster_name, system_account) =
            (setup.cluster_name.clone(), setup.system_account.clone());
        Roster {
            cluster,
            cluster_name,
            system_account,
            me,
            servers,
        }
    }

    /// The start of a server, as far as it is known.
    pub(super) fn boot_of(&self, server: Peer) -> u64 {
        self.roster
            .servers
            .get(&server)
            .map_or(0, |server| server.boot)
    }

    pub(super) fn send_beat(&mut self) {
        let now = self.time.now;
        if self.servers.beat_at.is_some_and(|at| at > now) {
            return;
        }
        self.servers.beat_at = Some(now.after(BEAT_EVERY));
        let progress = self.setup.server.capacity.disk.progress();
        if progress != self.servers.disk_progress.map(|(seen, _)| seen) {
            self.servers.disk_progress = progress.map(|progress| (progress, now));
        }
        let heard = self.servers.heard.values().filter(|one| one.is_heard);
        let mut beat = Beat {
            name: self.setup.server.name.clone(),
            cluster_name: self.setup.cluster_name.clone(),
            boot: self.boot,
            tags: self.setup.tags.clone(),
            is_leaving: self.is_leaving(),
            capacity: self.free_capacity(),
            is_stalled: self.is_disk_stalled(),
            hears: heard.map(|one| one.beat.boot).collect(),
            cluster: self.roster.cluster,
            offer: self.membership.offer(),
            is_rescuing: self.membership.is_rescuing(now),
            leads: self.usage.replicated_leads(),
            offers: self.own_offers(),
            declined: self.hosts.declined(),
            plain_servers: self.setup.routed.plain_servers,
            figures: self.usage.take_news(),
            stepdowns: std::mem::take(&mut self.usage.untold_stepdowns),
            takes_definitions: true,
            ..Beat::default()
        };
        if let Some(seat) = &self.seat {
            let group = &seat.replica.group;
            beat.log = seat.standing();
            beat.is_established = !seat.catalog.servers.is_empty();
            beat.lead = self
                .lead
                .as_ref()
                .map(|_| (group.term(), seat.catalog.log.applied().index));
            if !beat.is_established {
                beat.founders = group.members().clone();
            }
        }
        self.wire
            .messages
            .push_back((subjects::BEATS.to_owned(), messages::write(&beat)));
    }

    pub(super) fn is_disk_stalled(&self) -> bool {
        let progress = self.servers.disk_progress;
        progress.is_some_and(|(_, since)| self.time.now.since(since) >= STALL_MIN)
    }

    /// What streams may reserve here. A full disk has nothing.
    pub(super) fn free_capacity(&self) -> [u64; 2] {
        let [memory, files] = self.setup.capacity;
        [
            memory,
            if self.setup.server.capacity.disk.is_full() {
                0
            } else {
                files
            },
        ]
    }
}
