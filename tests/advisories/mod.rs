//! Tests for the published security advisories of NATS, named after them.
//! `docs/internals/access-rules.md` has a table. Where the protocol shows the fault,
//! `nats-server` is tested too.

/// Makes tests with one and two shards from functions that take a launch.
macro_rules! here {
    ($($advisory:ident),+ $(,)?) => {$(
        mod $advisory {
            use crate::support::Launch;
            #[test]
            fn on_1_shard() {
                super::$advisory(Launch::trunkline(1));
            }
            #[test]
            fn on_2_shards() {
                super::$advisory(Launch::trunkline(2));
            }
        }
    )+};
}

/// The same, and also for `nats-server`.
macro_rules! on_both_servers {
    ($($advisory:ident),+ $(,)?) => {$(
        mod $advisory {
            use crate::support::Launch;
            #[test]
            fn on_1_shard() {
                super::$advisory(Launch::trunkline(1));
            }
            #[test]
            fn on_2_shards() {
                super::$advisory(Launch::trunkline(2));
            }
            #[test]
            fn on_nats_server() {
                super::$advisory(Launch::nats_server().expect("nats-server is installed"));
            }
        }
    )+};
}

mod accounts;
mod certificates;
mod jetstream;
mod leaf_nodes;
mod login;
mod monitor;
mod mqtt;
mod permissions;
