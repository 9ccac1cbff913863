//! The loads of the `shares` command: their servers, connections, rates and goals. A goal is the
//! largest share of the server's CPU time that its busiest thread should take.

use crate::load::Pair;
use crate::scenario::file::ScenarioFile;
use crate::scenario::mqtt::Session;
use crate::scenario::{Mqtt, Pick, Rate, Scenario, Sharing, Subjects};
use clap::ValueEnum;

/// The shard count that the goals apply to.
const GOAL_SHARDS: u8 = 8;
const PAIRS: u32 = 64;
const DEVICES: u32 = 1000;
/// Maximum number of unacknowledged publishes per device.
const DEVICE_WINDOW: u32 = 16;
pub(super) const ACCOUNTS: usize = 16;
const PEERS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Load {
    /// 64 pairs of clients
    Pairs,
    /// 64 streams with a publisher each
    Streams,
    /// 64 leaf nodes publish to 64 clients of their hub
    LeavesToClients,
    /// 64 clients of a hub publish to 64 leaf nodes
    ClientsToLeaves,
    /// 32 leaf nodes publish to 32 others
    LeavesToLeaves,
    /// Two servers with routes, and 64 pairs in 16 accounts
    RouteAccounts,
    /// Two servers with gateways, and 64 pairs in 16 accounts
    GatewayAccounts,
    /// 64 pairs between one server and 8 others, over routes
    RoutePeers,
    /// 64 pairs between one server and 8 others, over gateways
    GatewayPeers,
    /// 500 MQTT devices publish to 500 others, with QoS 1 and clean sessions
    MqttClean,
    /// The same with persistent sessions
    MqttPersistent,
    /// Clients connect with TLS and subscribe, as after a restart
    TlsReconnect,
}

impl Load {
    /// The name on the command line.
    pub fn name(self) -> String {
        let value = self
            .to_possible_value()
            .expect("every load has a command-line name");
        value.get_name().to_owned()
    }

    /// Returns the target for the busiest thread's maximum share.
    pub(super) fn goal(self, shards: u8) -> Option<f64> {
        (shards == GOAL_SHARDS).then_some(match self {
            Load::Pairs | Load::Streams => 0.16,
            Load::LeavesToClients
            | Load::ClientsToLeaves
            | Load::LeavesToLeaves
            | Load::MqttClean => 0.2,
            Load::RouteAccounts
            | Load::GatewayAccounts
            | Load::RoutePeers
            | Load::GatewayPeers
            | Load::MqttPersistent
            | Load::TlsReconnect => 0.25,
        })
    }

    pub(super) fn has_accounts(self) -> bool {
        matches!(self, Load::RouteAccounts | Load::GatewayAccounts)
    }

    /// Returns the number of servers to start.
    pub(super) fn server_count(self) -> usize {
        match self {
            Load::RoutePeers | Load::GatewayPeers => 1 + PEERS,
            _ => self.measured_servers(),
        }
    }

    /// Returns the number of servers under test, which come first.
    pub(super) fn measured_servers(self) -> usize {
        1 + usize::from(self.has_accounts())
    }

    /// Returns the endpoint indexes that publishers and their subscribers connect to. With
    /// accounts, endpoint `2 * account + server` is that account on that server. With leaf nodes,
    /// endpoint 1 is the hub's leaf node port.
    pub(super) fn pairs(self) -> Vec<Pair> {
        let pair = |from, to| Pair { from, to };
        let bidirectional = |forward: Vec<Pair>| {
            let reverse = forward.iter().map(|link| pair(link.to, link.from));
            forward.iter().copied().chain(reverse).collect()
        };
        match self {
            Load::LeavesToClients => vec![pair(1, 0)],
            Load::ClientsToLeaves => vec![pair(0, 1)],
            Load::LeavesToLeaves => vec![pair(1, 1)],
            Load::RouteAccounts | Load::GatewayAccounts => bidirectional(
                (0..ACCOUNTS)
                    .map(|account| pair(2 * account, 2 * account + 1))
                    .collect(),
            ),
            Load::RoutePeers | Load::GatewayPeers => {
                bidirectional((1..=PEERS).map(|peer| pair(0, peer)).collect())
            }
            Load::Pairs
            | Load::Streams
            | Load::MqttClean
            | Load::MqttPersistent
            | Load::TlsReconnect => vec![pair(0, 0)],
        }
    }

    /// Returns the scenario, or `None` for `TlsReconnect`, which only opens connections. The rates
    /// are low enough for two cores, including the generator.
    pub(super) fn scenario(self) -> Option<Scenario> {
        let devices = |session| Scenario {
            mqtt: Some(Mqtt {
                qos: 1,
                session,
                window: DEVICE_WINDOW,
                ..Mqtt::default()
            }),
            ..pairs(DEVICES / 2)
        };
        let (scenario, per_s) = match self {
            Load::Pairs | Load::LeavesToClients | Load::ClientsToLeaves => {
                (pairs(PAIRS), 500_000.0)
            }
            Load::LeavesToLeaves => (pairs(PAIRS / 2), 500_000.0),
            Load::RouteAccounts | Load::GatewayAccounts | Load::RoutePeers | Load::GatewayPeers => {
                (pairs(PAIRS), 250_000.0)
            }
            Load::Streams => {
                let built_in = ScenarioFile::built_in();
                let streams = built_in
                    .named("streams-64-busy")
                    .expect("streams-64-busy is a built-in scenario");
                (streams.clone(), 100_000.0)
            }
            Load::MqttClean => (devices(Session::Clean), 20_000.0),
            Load::MqttPersistent => (devices(Session::Persistent), 20_000.0),
            Load::TlsReconnect => return None,
        };
        Some(Scenario {
            name: self.name(),
            rate: Rate::PerSecond(per_s),
            latency: false,
            ..scenario
        })
    }
}

/// Each publisher has a subject and a subscriber of its own.
fn pairs(count: u32) -> Scenario {
    Scenario {
        publishers: count,
        subscribers: count,
        sharing: Sharing::Dealt,
        subjects: Subjects {
            count,
            pick: Pick::Own,
            ..Subjects::default()
        },
        ..Scenario::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scenario_is_valid_verified_and_uses_its_pairs_equally() {
        for load in Load::value_variants() {
            let Some(scenario) = load.scenario() else {
                continue;
            };
            assert_eq!(scenario.check(), Ok(()), "{load:?}");
            assert!(scenario.verify, "{load:?}");
            assert_eq!(
                scenario.publishers as usize % load.pairs().len(),
                0,
                "{load:?}"
            );
        }
    }

    #[test]
    fn each_message_of_a_load_with_peers_passes_the_server_under_test() {
        let pairs = Load::GatewayPeers.pairs();
        assert!(pairs.iter().all(|pair| (pair.from == 0) != (pair.to == 0)));
        assert_eq!(pairs.iter().filter(|pair| pair.from == 0).count(), PEERS);
    }

    #[test]
    fn a_pair_stays_in_its_account_and_crosses_the_link() {
        for Pair { from, to } in Load::RouteAccounts.pairs() {
            assert!(from / 2 == to / 2 && from != to);
        }
    }
}
