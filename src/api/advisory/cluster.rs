//! Advisories about leader changes and cluster membership. *Control path.*

use super::Origin;
use crate::json::{self, Time, is_default};
use crate::requests::{Cluster, PeerInfo};
use serde::Serialize;

#[derive(Clone, Copy, Debug)]
pub enum ClusterEvent<'a> {
    /// A stream or one of its consumers elected a leader or, if `is_lost`, lost its quorum.
    Leader {
        stream: &'a str,
        consumer: Option<&'a str>,
        cluster: &'a Cluster,
        is_lost: bool,
    },
    MetaLeader(&'a Cluster),
    ServerRemoved {
        server: &'a str,
        peer: &'a str,
    },
    /// The meta group's quorum was changed by a rescue.
    Rescue {
        server: &'a str,
        previous_quorum: usize,
        new_quorum: usize,
    },
}

/// The union of the fields of all cluster advisories.
#[derive(Default, Serialize)]
struct Payload<'a> {
    #[serde(rename = "type")]
    kind: String,
    id: &'a str,
    timestamp: Time,
    #[serde(skip_serializing_if = "is_default")]
    account: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    stream: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    consumer: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    leader: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<&'a [PeerInfo]>,
    #[serde(skip_serializing_if = "is_default")]
    server: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    server_id: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    prev_quorum: usize,
    #[serde(skip_serializing_if = "is_default")]
    new_quorum: usize,
    #[serde(skip_serializing_if = "is_default")]
    cluster: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    domain: &'a str,
}

impl ClusterEvent<'_> {
    pub fn subject(&self) -> String {
        let suffix = match *self {
            ClusterEvent::Leader {
                stream,
                consumer,
                is_lost,
                ..
            } => {
                let action = if is_lost {
                    "QUORUM_LOST"
                } else {
                    "LEADER_ELECTED"
                };
                match consumer {
                    Some(consumer) => format!("CONSUMER.{action}.{stream}.{consumer}"),
                    None => format!("STREAM.{action}.{stream}"),
                }
            }
            ClusterEvent::MetaLeader(_) => "DOMAIN.LEADER_ELECTED".to_owned(),
            ClusterEvent::ServerRemoved { .. } => "SERVER.REMOVED".to_owned(),
            ClusterEvent::Rescue { .. } => "SERVER.META_RESCUE".to_owned(),
        };
        format!("$JS.EVENT.ADVISORY.{suffix}")
    }

    /// Serializes the advisory. `account` is only set on the copy for the system account.
    pub fn payload(&self, origin: &Origin<'_>, cluster_name: &str, account: &str) -> Vec<u8> {
        let mut payload = Payload {
            id: origin.id,
            timestamp: origin.time,
            domain: origin.domain,
            account,
            cluster: cluster_name,
            ..Payload::default()
        };

        let kind = match *self {
            ClusterEvent::Leader {
                stream,
                consumer,
                cluster,
                is_lost,
            } => {
                payload.stream = stream;
                payload.consumer = consumer.unwrap_or_default();
                // The advisories of streams and consumers have no `cluster` field.
                payload.cluster = "";
                payload.leader = &cluster.leader;
                payload.replicas = Some(&cluster.replicas[..]);
                match (consumer, is_lost) {
                    (None, false) => "stream_leader_elected",
                    (None, true) => "stream_quorum_lost",
                    (Some(_), false) => "consumer_leader_elected",
                    (Some(_), true) => "consumer_quorum_lost",
                }
            }
            ClusterEvent::MetaLeader(cluster) => {
                payload.leader = &cluster.leader;
                payload.replicas = Some(&cluster.replicas[..]);
                "domain_leader_elected"
            }
            ClusterEvent::ServerRemoved { server, peer } => {
                payload.server = server;
                payload.server_id = peer;
                "server_removed"
            }
            ClusterEvent::Rescue {
                server,
                previous_quorum,
                new_quorum,
            } => {
                payload.server = server;
                payload.prev_quorum = previous_quorum;
                payload.new_quorum = new_quorum;
                "meta_rescue"
            }
        };

        payload.kind = format!("io.nats.jetstream.advisory.v1.{kind}");
        json::write(&payload)
    }
}
