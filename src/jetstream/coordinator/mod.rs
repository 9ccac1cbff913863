//! The part of one server that keeps it in its cluster. It is pure, as a home is. *Control path.*
//!
//! | file | what it does |
//! |---|---|
//! | `servers` | beats, and the roster that follows from them |
//! | `founders` | which servers are enough to found a cluster, and which ones it waits for |
//! | `membership` | founds, joins, repairs and rescues the catalog's group |
//! | `hosts` | tells the hosts here which replicas to run; adopts streams |
//! | `left_out` | streams whose files are here and that the cluster does not run; their way back |
//! | `usage` | what the streams of accounts hold; spreads the leaders |
//! | `requests` | takes requests to the server that answers them, and holds them meanwhile |
//! | `deciding` | the leader's rounds, and its decisions about streams |
//! | `defining` | the definitions of consumers, for the catalog, for hosts and for lists |
//! | `moving` | decisions that change the servers of a stream |
//! | `operators` | requests of the system account |
//! | `upkeep` | what the leader does about notes, and about servers that come and go |
//! | `gathering` | lists, and the information about an account |
//!
//! How to use a [`Coordinator`]
//! - What its subscriptions get goes to [`Coordinator::take`], and letters to
//!   [`Coordinator::take_letter`]. Then, and at [`Coordinator::next_time`], [`Coordinator::run`].
//! - After that, all of [`Coordinator::wire`] is carried out, in the order of its fields.

mod catalog;
mod deciding;
mod defining;
mod definitions;
mod founders;
mod gathering;
mod hosts;
mod left_out;
mod membership;
mod moving;
mod offers;
mod operators;
mod placement;
mod requests;
mod restart;
mod servers;
mod upkeep;
mod usage;

#[cfg(test)]
mod tests;

use crate::api::Server;
use crate::cluster::messages::{self, Control, News, Order, ToCoordinator};
use crate::cluster::subjects;
use crate::consumer::Moment;
use crate::coordinator::catalog::Catalog;
use crate::home::{InterestChange, InterestId, Letter, Restored, StreamId};
use crate::stream::Publication;
use std::collections::VecDeque;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::log::Level;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Frame, Peer, Roster, VERSION};
use trunkline_log::{FileOp, StreamDirectory};
use trunkline_protocols::protocol::info::Routed;

/// What the configuration says.
#[derive(Clone, Debug)]
pub struct Setup {
    pub server: Arc<Server>,
    pub server_id: String,
    pub cluster_name: String,
    pub system_account: String,
    pub tags: Vec<String>,
    /// How many routes are configured.
    pub routes: usize,
    /// This says which servers the routes lead to at present.
    pub routed: Routed,
    /// The other clusters that are configured, each with the number of its URLs.
    pub gateways: Vec<(String, usize)>,
    pub unique_tag: String,
    pub max_ha_assets: u64,
    /// What streams may reserve: in memory, and in files.
    pub capacity: [u64; 2],
    pub shards: usize,
    /// The server is in lame duck mode.
    pub is_leaving: bool,
}

/// What a coordinator asks its shard.
pub trait Network {
    /// Whether any server has a subscription of exactly this subject in the system account.
    fn has_receiver(&mut self, subject: &str) -> bool;

    /// The account of this name, if it has JetStream here. If not, it is loaded, if that can be.
    fn account(&mut self, name: &str) -> Option<AccountId>;

    /// Whether a nats-server with JetStream has a route to this server.
    fn has_foreign_jetstream(&mut self) -> bool;

    /// Whether this server has dialled the cluster of this name, and the link is open.
    fn has_gateway(&mut self, cluster: &str) -> bool;
}

/// The home of an account on a shard. `None`: on the shard of its front.
pub type Address = (AccountId, Option<ShardId>);

/// What a coordinator wants to have done.
#[derive(Debug, Default)]
pub struct Wire {
    pub log: VecDeque<(Level, String)>,
    /// In the system account.
    pub interests: VecDeque<InterestChange>,
    pub letters: VecDeque<(Address, Letter)>,
    /// Subjects of the system account, and payloads.
    pub messages: VecDeque<(String, Vec<u8>)>,
    pub orders: VecDeque<(StreamId, FileOp)>,
}

#[derive(Debug)]
pub struct Coordinator {
    setup: Setup,
    /// Another number after each start.
    boot: u64,
    rng: Rng,
    /// For names that clients see.
    names: Secrets,
    /// Of the present call.
    time: Moment,
    roster: Arc<Roster>,
    servers: servers::Servers,
    /// `None` until the server has founded or joined a cluster.
    seat: Option<Seat>,
    membership: membership::Membership,
    founders: founders::Founders,
    hosts: hosts::Hosts,
    usage: usage::Usage,
    held: requests::Held,
    /// While it leads the catalog.
    lead: Option<Box<deciding::Lead>>,
    /// The next run has something to do.
    has_work: bool,
    is_stopping: bool,
    pub wire: Wire,
}

/// This server's replica of the catalog.
#[derive(Debug)]
struct Seat {
    catalog: Catalog,
    replica: Replica,
}

const BEATS: InterestId = InterestId(1);
const PRESENCE: InterestId = InterestId(2);
const OPERATORS: InterestId = InterestId(3);
const RESCUE: InterestId = InterestId(4);
/// Each cluster that the server has been in since its start has a further one.
const FIRST_INBOX: InterestId = InterestId(5);

impl Coordinator {
    /// `found` is all that is in the store. `seed` is another one after each start.
    pub fn new(
        setup: Setup,
        found: Vec<(Arc<StreamDirectory>, Restored)>,
        seed: u64,
        time: Moment,
    ) -> Coordinator {
        let mut rng = Rng::from_seed(seed);
        let me = Peer::named(&setup.server.name);
        let mut coordinator = Coordinator {
            boot: rng.next_u64(),
            names: Secrets::from_seed(rng.next_u64()),
            membership: membership::Membership::new(rng.next_u64(), time.now),
            rng,
            time,
            roster: Arc::new(Roster {
                me,
                ..Roster::default()
            }),
            setup,
            servers: servers::Servers::default(),
            seat: None,
            founders: founders::Founders::default(),
            hosts: hosts::Hosts::default(),
            usage: usage::Usage::default(),
            held: requests::Held::default(),
            lead: None,
            has_work: true,
            is_stopping: false,
            wire: Wire::default(),
        };
        let system = |id, pattern: &str| InterestChange::AddInSystem {
            id,
            pattern: pattern.into(),
        };
        coordinator.wire.interests.extend([
            system(PRESENCE, &subjects::presence(coordinator.boot)),
            system(BEATS, subjects::BEATS),
            system(RESCUE, operators::RESCUE_SUBJECT),
            InterestChange::AddShared {
                id: OPERATORS,
                pattern: "$JS.API.>".into(),
            },
        ]);
        let is_own = |(directory, _): &(Arc<StreamDirectory>, Restored)| {
            directory.account == RAFT_ACCOUNT
                && [membership::CATALOG, !membership::CATALOG].contains(&directory.number)
        };
        let (own, others) = found.into_iter().partition(is_own);
        coordinator.take_found(others);
        coordinator.open_seat(own);
        coordinator
    }

    /// Takes the configuration after a reload, a change of accounts, or in lame duck mode.
    pub fn set_up(&mut self, setup: Setup) {
        if setup.is_leaving != self.setup.is_leaving {
            self.servers.beat_soon();
        }
        self.setup = setup;
        self.hosts.retry_accounts();
        self.has_work = true;
    }

    /// Subscriptions of the system account have begun or ended, on any server.
    pub fn interest_changed(&mut self) {
        self.held.retry_soon();
        self.has_work = true;
    }

    /// Takes what a subscription has got. `is_from_client`: of this server.
    pub fn take(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        is_from_client: bool,
        time: Moment,
    ) {
        (self.time, self.has_work) = (time, true);
        let bytes = message.payload;
        match id {
            OPERATORS | RESCUE => self.take_of_operator(message, id == RESCUE),
            _ if is_from_client || id == PRESENCE => {}
            BEATS => self.take_beat(bytes),
            _ if messages::is_control(bytes) => match messages::read(bytes) {
                Some(control) => self.take_control(control),
                None => {
                    self.warn_once("A message of another server cannot be read, and is ignored")
                }
            },
            _ => match (Frame::read(bytes), &mut self.seat) {
                (Some(frame), Some(Seat { catalog, replica })) => {
                    replica.take(frame, Some(&catalog.log), time.now);
                }
                (None, _) if bytes.first() > Some(&VERSION) => {
                    self.warn_once(
                        "Another server sends frames of a later version: upgrade this one",
                    );
                }
                _ => {}
            },
        }
    }

    fn take_control(&mut self, control: Control) {
        match control {
            Control::Request(asked) => self.hold(*asked),
            Control::Answer(asked, payload, is_refusal) => {
                self.answer_here(asked, payload.0, is_refusal)
            }
            Control::Notes(from, notes) => self.take_notes(from, notes),
            Control::Redefined(from, redefined) => self.take_definitions(from, redefined),
            Control::Surveyed(number, figures, info) => self.take_surveyed(number, figures, info),
        }
    }

    pub fn take_letter(&mut self, letter: ToCoordinator, time: Moment) {
        (self.time, self.has_work) = (time, true);
        let home = (letter.account, letter.shard);
        self.meet(home);
        match letter.news {
            News::Request(mut asked) => {
                // Its answer goes to this home's account.
                self.hosts
                    .accounts
                    .insert(asked.account.clone(), letter.account);
                asked.origin = if asked.hops == 0 {
                    self.roster.me
                } else {
                    asked.origin
                };
                self.hold(*asked);
            }
            News::Note(note) => self.hosts.notes.push(note),
            News::Redefined(redefined) => self.pass_on_definitions(redefined),
            News::Figures(figures) => self.take_own_figures(home, figures),
            News::StepsDown(number) => self.take_stepdown(number),
            News::Resigned(number) => self.take_resignation(number),
            News::Removed(number) => self.take_removal(number),
            News::Leads(account, stream) => self.log(
                Level::Info,
                format!("JetStream cluster new stream leader for '{account} > {stream}'"),
            ),
        }
    }

    /// Does one slice of the work that is due.
    pub fn run(&mut self, time: Moment, network: &mut dyn Network) {
        (self.time, self.has_work) = (time, false);
        self.servers.note_run(time.now);
        self.review_servers(network);
        self.run_membership(network);
        self.run_seat();
        self.run_hosts(network);
        self.run_held(network);
        self.run_lead(network);
        self.run_usage();
        self.finish_seat();
        self.send_beat();
        self.give_out_files(if self.is_stopping {
            Now::NEVER
        } else {
            time.now
        });
    }

    /// When [`Coordinator::run`] has something to do.
    pub fn next_time(&self) -> Now {
        if self.has_work {
            return Now::ZERO;
        }
        let seat = self
            .seat
            .as_ref()
            .map_or(Now::NEVER, |seat| seat.replica.next_time());
        // All slower timers are looked at with each beat.
        self.servers
            .next_time()
            .min(seat)
            .min(self.held.next_time())
    }

    /// The server stops: what the catalog has applied is written.
    pub fn stop(&mut self) {
        self.is_stopping = true;
        self.give_out_files(Now::NEVER);
    }

    /// Whether other servers should lead: this one is about to stop, or its disk is full.
    fn is_leaving(&self) -> bool {
        self.setup.is_leaving || self.setup.server.capacity.disk.is_full()
    }

    fn send(&mut self, to: Peer, control: &Control) {
        let subject = subjects::coordinator(self.roster.cluster, to);
        self.wire
            .messages
            .push_back((subject, messages::write(control)));
    }

    fn order(&mut self, to: Address, order: Order) {
        self.wire
            .letters
            .push_back((to, Letter::of_coordinator(order)));
    }

    fn log(&mut self, level: Level, text: String) {
        self.wire.log.push_back((level, text));
    }

    /// Logs an error, unless it has been logged since the start.
    fn warn_once(&mut self, text: &str) {
        const WARNINGS_MAX: usize = 4096;
        let warned = &mut self.membership.warned;
        if warned.len() < WARNINGS_MAX && warned.insert(text.to_owned()) {
            self.log(Level::Error, text.to_owned());
        }
    }
}
