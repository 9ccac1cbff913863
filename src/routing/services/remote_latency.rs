//! Latency tracking for a service whose responder is on another shard or server. *Off the hot
//! path.*
//!
//! ```text
//! requester's server                         responder's server
//!   request, reply _R_.….<hash>.T  ───────►  the link's shard records the arrival time
//!   the service time               ◄───────  $SYS.LATENCY.M2.<hash>, with the response
//!   the total time                 ◄───────  the response
//! ```
//!
//! The two halves of a measurement arrive on different links, in either order. The requester's
//! shard publishes the measurement once it has both. The subjects and JSON are nats-server's
//! (`remoteLatency`).
//!
//! In a measurement, `system` is the time spent between the servers. Incomplete measurements are
//! limited by size (`recent`), and the oldest are dropped unpublished.

use super::import_path::ImportPath;
use super::latency::{Measurement, Outcome, nanos};
use super::recent::Recent;
use super::{Services, is_measured};
use crate::interest::Scope;
use crate::links::LinkKind;
use crate::router::Router;
use serde::{Deserialize, Serialize};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::{ClientInfo, Describe, Detail};
use trunkline_protocols::events::{LATENCY_PREFIX, rfc3339, server_hash};
use trunkline_protocols::protocol::reply::no_responders_subject;

/// Maximum length of a tracked reply subject. Both Trunkline's and nats-server's are under 50
/// bytes.
const REPLY_BYTES_MAX: usize = 128;
/// Maximum size of the half that another server sends. It may contain a user's token.
const HALF_BYTES_MAX: usize = 64 << 10;

/// One shard's measurements that involve other servers.
#[derive(Debug)]
pub(super) struct RemoteLatency {
    /// The subject on which this server receives halves. Empty outside a cluster.
    subject: Box<[u8]>,
    /// The arrival times of other servers' requests.
    arrivals: Recent<MonoTime>,
    /// This shard's requests whose response arrived before the other half.
    responded: Recent<Responded>,
}

/// A measurement that lacks only the half of the responder's server.
#[derive(Debug)]
struct Responded {
    measurement: Box<Measurement>,
    responded_at: MonoTime,
}

/// The identity of a responder, as sent between shards.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Responder {
    pub(super) responder: ClientInfo,
    /// The service time in nanoseconds, if another server measured it.
    pub(super) service: Option<u64>,
}

/// The half of a measurement that the responder's server sends.
#[derive(Serialize, Deserialize)]
struct RemoteHalf<M> {
    account: String,
    req_id: String,
    m2: M,
}

/// The `m2` of a `RemoteHalf` that this server sends, as the responder's server. Times are in
/// nanoseconds.
#[derive(Serialize)]
struct LocalHalf {
    status: u16,
    responder: ClientInfo,
    start: String,
    service: u64,
    total: u64,
}

impl Responder {
    /// A responder for which no other server reports a service time.
    fn local(describe: Describe<'_>) -> Responder {
        Responder {
            responder: describe(Detail::Full),
            service: None,
        }
    }

    /// Whether the responder is a client of another server. Only such a server sends a service
    /// time.
    fn is_remote(&self) -> bool {
        self.service.is_some()
    }
}

impl RemoteLatency {
    pub(super) fn new() -> RemoteLatency {
        RemoteLatency {
            subject: Box::default(),
            arrivals: Recent::new(),
            responded: Recent::new(),
        }
    }

    /// Whether other servers send their halves.
    fn is_enabled(&self) -> bool {
        !self.subject.is_empty()
    }
}

impl Services {
    /// Enables remote latency tracking, for a clustered server that has a system account.
    pub fn join_cluster(&mut self, server_name: &str) {
        let hash = server_hash(server_name);
        self.remote.subject = format!("{LATENCY_PREFIX}{hash}").into_bytes().into();
        self.replies.set_server_hash(&hash);
    }

    /// Whether a message of the system account is for [`Services::handle_remote_half`].
    #[inline]
    pub fn is_remote_half(&self, subject: &[u8]) -> bool {
        *self.remote.subject == *subject
    }

    /// Records the arrival time of a request that another server measures.
    #[cold]
    pub fn record_arrival(&mut self, router: &mut Router, account: AccountId, reply: &[u8]) {
        router.charge(cost::LOOKUP);
        if self.remote.is_enabled()
            && reply.len() <= REPLY_BYTES_MAX
            && server_hash_in(reply).is_some()
        {
            self.remote.arrivals.insert(account, reply, router.now(), 0);
        }
    }

    /// Forwards another server's half to the requester's shard. Ignores an invalid one.
    #[cold]
    pub fn handle_remote_half(&mut self, router: &mut Router, json: &[u8]) {
        if json.len() > HALF_BYTES_MAX {
            router.charge(cost::IMPORT);
            return;
        }
        router.charge(cost::IMPORT + json.len());
        let Ok(half) = serde_json::from_slice::<RemoteHalf<Responder>>(json) else {
            return;
        };

        let accounts = router.interest.accounts();
        let subject = half.req_id.as_bytes();
        if subject.len() <= REPLY_BYTES_MAX
            && is_measured(subject)
            && half.m2.is_remote()
            && let Some(account) = accounts.find_by_name(half.account.as_bytes())
        {
            self.broadcast_responder(router, account, subject, half.m2);
        }
    }

    /// Sends other shards the identity of the client that is about to publish a response. The
    /// requester's shard needs it for the latency measurement, and receives it in
    /// [`Services::handle_responder`].
    #[cold]
    pub fn announce_responder(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        describe: Describe<'_>,
    ) {
        self.broadcast_responder(router, account, subject, Responder::local(describe));
    }

    /// Handles a responder's identity, or the report that an account's JetStream rejected a
    /// request.
    pub fn handle_responder(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        info: &[u8],
    ) {
        if let Some(request) = no_responders_subject(info) {
            self.count_rejection(router, account, subject, request, None);
        } else if let Ok(responder) = serde_json::from_slice(info) {
            self.attach_responder(router, account, subject, responder);
        }
    }

    /// Publishes the measurement of a request whose response has arrived. If the half of the
    /// responder's server is still missing, holds the measurement until that arrives.
    pub(super) fn end_measurement(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        subject: &[u8],
        mut measurement: Box<Measurement>,
        import_path: &ImportPath<'_>,
    ) {
        let responded_at = router.now();
        let responder = measurement.responder.take();
        if responder.is_none() && import_path.is_from_other_server && self.remote.is_enabled() {
            let bytes = measurement.memory_bytes();
            let responded = Responded {
                measurement,
                responded_at,
            };
            self.remote
                .responded
                .insert(exporter, subject, responded, bytes);
            return;
        }

        let responder = responder.unwrap_or_else(|| Responder::local(import_path.describe));
        let outcome = Outcome::Responded(Box::new(responder), responded_at);
        self.report(router, exporter, &measurement, &outcome);
    }

    /// Sends a responder's identity to the shards that will receive its response. With gateways,
    /// the request and the response use different links, so the shards with inbound gateways are
    /// notified too.
    fn broadcast_responder(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        responder: Responder,
    ) {
        let mut peers = router
            .interest
            .peer_shards_for(Scope::published(account), subject);
        if !responder.is_remote() {
            peers = peers.union(router.links.other_shards_with(LinkKind::GatewayIn));
        }

        for peer in peers.iter() {
            let info = serde_json::to_vec(&responder).expect("plain data turns into JSON");
            router.lanes.send_responder(peer, account, subject, &info);
        }
        self.attach_responder(router, account, subject, responder);
    }

    /// Attaches a responder to the request that this shard made, or received on a link.
    fn attach_responder(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        responder: Responder,
    ) {
        if let Some((_, pending)) = self.replies.find_mut(account, subject) {
            // This shard made the request, and its response has not arrived yet.
            if let Some(measurement) = &mut pending.measurement {
                measurement.responder = Some(responder);
            }
        } else if responder.is_remote() {
            // Another server's half, which may complete a request that has its response.
            if let Some(responded) = self.remote.responded.take(account, subject) {
                let outcome = Outcome::Responded(Box::new(responder), responded.responded_at);
                self.report(router, account, &responded.measurement, &outcome);
            }
        } else if let Some(arrived_at) = self.remote.arrivals.take(account, subject) {
            // A client of this server responds to another server's request.
            self.send_half(router, account, subject, responder.responder, arrived_at);
        }
    }

    /// Sends this server's half of a measurement to the requester's server.
    fn send_half(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        responder: ClientInfo,
        arrived_at: MonoTime,
    ) {
        let accounts = router.interest.accounts();
        let total = nanos(router.now().since(arrived_at));
        let half = RemoteHalf {
            account: accounts.name(account).to_owned(),
            req_id: String::from_utf8_lossy(subject).into_owned(),
            m2: LocalHalf {
                status: 200,
                start: rfc3339(self.wall.at(arrived_at)),
                service: total.saturating_sub(responder.round_trip_nanos),
                total,
                responder,
            },
        };

        let json = serde_json::to_vec(&half).expect("plain data turns into JSON");
        let hash = server_hash_in(subject).unwrap_or_default();
        let destination = [LATENCY_PREFIX.as_bytes(), hash].concat();
        let system = accounts.system();
        router.charge(json.len() * cost::JSON_BYTE);
        self.publish_server_message(router, system, &destination, b"", &json);
    }
}

/// The token in a measured reply subject that identifies the requester's server.
fn server_hash_in(reply: &[u8]) -> Option<&[u8]> {
    let hash = reply.rsplit(|byte| *byte == b'.').nth(1)?;
    (!hash.is_empty() && hash.iter().all(u8::is_ascii_alphanumeric)).then_some(hash)
}
