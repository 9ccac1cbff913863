//! JetStream in a cluster, with real processes on loopback.
//!
//! Most tests run on nats-server too, which shows that they expect the right thing. Its elections
//! take many seconds, so only `scripts/test --all` has those runs.
//!
//! `REPLICATION_SHARDS=4` gives each Trunkline so many shards instead of two.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

/// Makes two tests of each function that takes a [`support::Launch`].
macro_rules! on_both_brands {
    ($($behaviour:ident),+ $(,)?) => {$(
        mod $behaviour {
            #[test]
            fn on_trunkline() {
                super::$behaviour(crate::trunkline());
            }
            #[test]
            fn on_nats_server() {
                super::$behaviour(crate::nats_server());
            }
        }
    )+};
}

/// Makes two tests of each function that takes a [`cases::setups::Setup`].
macro_rules! alone_and_replicated {
    ($($behaviour:ident),+ $(,)?) => {$(
        mod $behaviour {
            use super::super::setups::Setup;

            #[test]
            fn on_one_server() {
                super::$behaviour(&mut Setup::start(1));
            }
            #[test]
            fn with_three_replicas() {
                super::$behaviour(&mut Setup::start(3));
            }
        }
    )+};
}

#[path = "replication"]
mod cases {
    mod ack_subjects;
    mod adoption;
    mod advisories;
    mod answers;
    mod buckets;
    #[allow(dead_code, reason = "the tests of a single server's disk use the rest")]
    #[path = "../jetstream/disks/calls.rs"]
    mod calls;
    mod catch_up;
    mod client;
    mod commands;
    mod consistent_reads;
    mod consumer_rules;
    mod consumers;
    mod copied_ids;
    mod copies;
    mod cut_off;
    mod definitions;
    mod dry_runs;
    mod durability;
    mod early_bursts;
    mod ended_schedules;
    mod erasures;
    mod failing_disks;
    mod failover;
    mod features;
    mod files;
    mod founders;
    mod free_space;
    mod groups;
    mod history;
    mod imports;
    mod jepsen;
    mod key_order;
    mod killed;
    mod left_out;
    mod limits;
    mod links;
    mod losses;
    mod lost_work;
    mod machines;
    mod memory;
    mod mistakes;
    mod moves;
    mod no_quorum;
    mod notices;
    mod operators;
    mod own_subjects;
    mod placement;
    mod planned_changes;
    mod publish_batches;
    mod publisher;
    #[path = "../comparison/random.rs"]
    mod random;
    mod rebalancing;
    mod repairs;
    mod repeats;
    mod replica_links;
    mod republishing;
    mod requests;
    mod rollback;
    mod samples;
    mod scaling;
    mod servers;
    mod setups;
    mod shards;
    mod shared_commits;
    mod slow_members;
    mod stepdown;
    mod streaming;
    mod voters;
    mod way_back;
    mod write_ahead_log;
}

use support::Launch;

fn trunkline() -> Launch {
    let shards = std::env::var("REPLICATION_SHARDS");
    Launch::trunkline(shards.map_or(2, |text| text.parse().expect("a number of shards")))
}

fn nats_server() -> Launch {
    Launch::nats_server().expect("nats-server is installed")
}
