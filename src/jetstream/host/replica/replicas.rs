//! The replicas of one host (the part that runs an account's streams on one shard) in a cluster.
//! *Hot path.*
//!
//! Invariant: every stream of the host has exactly one replica here, under its key, until its slot
//! is removed.

use super::{ClusterContext, StreamReplica};
use crate::cluster::Assignment;
use crate::consumer::Interest;
use crate::errors::ApiError;
use crate::host::context::HostContext;
use crate::host::table::StreamTable;
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;

#[derive(Debug)]
pub(in crate::host) struct Replicas {
    by_key: Vec<Option<Box<StreamReplica>>>,
    /// Streams that are placed here but could not be created or restored. Keyed by stream number,
    /// each with the reason.
    pub(super) missing: BTreeMap<u64, (Arc<Assignment>, ApiError)>,
    pub(super) retry_create_at: MonoTime,
}

const ONE_REPLICA_PER_STREAM: &str = "each stream of a cluster has one replica";

impl Index<u32> for Replicas {
    type Output = StreamReplica;

    #[inline]
    fn index(&self, key: u32) -> &StreamReplica {
        self.by_key[key as usize]
            .as_ref()
            .expect(ONE_REPLICA_PER_STREAM)
    }
}

impl IndexMut<u32> for Replicas {
    #[inline]
    fn index_mut(&mut self, key: u32) -> &mut StreamReplica {
        self.by_key[key as usize]
            .as_mut()
            .expect(ONE_REPLICA_PER_STREAM)
    }
}

impl Replicas {
    pub(in crate::host) fn new() -> Replicas {
        Replicas {
            by_key: Vec::new(),
            missing: BTreeMap::new(),
            retry_create_at: MonoTime::NEVER,
        }
    }

    pub(in crate::host) fn insert(&mut self, key: u32, replica: Box<StreamReplica>) {
        let index = key as usize;
        if index >= self.by_key.len() {
            self.by_key.resize_with(index + 1, || None);
        }
        let previous = self.by_key[index].replace(replica);
        assert!(previous.is_none(), "{ONE_REPLICA_PER_STREAM}");
    }

    pub(in crate::host) fn remove(&mut self, key: u32) -> Box<StreamReplica> {
        self.by_key[key as usize]
            .take()
            .expect(ONE_REPLICA_PER_STREAM)
    }

    /// The next time at which [`Replicas::run`] has work.
    pub(in crate::host) fn next_deadline(&self, cluster: &ClusterContext) -> MonoTime {
        self.retry_create_at
            .min(cluster.pending_requests.next_deadline())
            .min(cluster.usage.next_deadline())
            .min(cluster.uncommitted_responses.next_deadline())
            .min(cluster.tickets.next_deadline())
            .min(cluster.receipts.next_deadline())
            .min(cluster.retirements.next_deadline())
    }

    /// Whether any replica is a leader whose role another server could take over. Also `true` while
    /// a former leader still has responses or pull requests pending.
    pub(in crate::host) fn any_needs_leader_transfer(
        &self,
        cluster: &ClusterContext,
        now: MonoTime,
    ) -> bool {
        let mut replicas = self.by_key.iter().flatten();
        !cluster.uncommitted_responses.is_empty()
            || !cluster.pending_requests.is_empty()
            || !cluster.leader_requests.is_empty()
            || cluster.retirements.is_busy(now)
            || replicas.any(|replica| replica.needs_leader_transfer(&cluster.known_peers, now))
    }

    /// Runs the work that belongs to no single stream.
    pub(in crate::host) fn run(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        clients: &mut dyn Interest,
    ) {
        let now = context.responder.time.now;
        let requests = context.responder.requests;
        context.cluster_mut().usage.record_requests(requests, now);
        if self.next_deadline(context.cluster()) <= now {
            if let Some(cluster) = &mut context.cluster {
                cluster.uncommitted_responses.run(&mut context.responder);
                cluster.tickets.run(&mut context.responder);
            }
            context.send_receipts(streams);
            context.run_retirements(clients);
            self.create_missing(streams, context);
            self.run_pending(streams, context, clients);
            self.report_usage(streams, context);
        }
    }
}
