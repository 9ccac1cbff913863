//! Chooses the number of load threads, and assigns connections to them.
//!
//! Connections are assigned round-robin: first publishers, then subscribers, then idle connections.
//! So with two threads, one publisher and one subscriber get a thread each.
//!
//! In a cluster, the publishers connect to the first server, and the other connections go
//! round-robin to the other servers. [`Target::pairs`] and [`Settings::is_spread`] override this
//! rule.

use super::connect::ConnectionSpec;
use super::socket::source_address;
use super::{LoadError, Role, Settings, Target, random_tag};
use crate::rng::Rng;
use crate::scenario::subjects::{self, SubjectNames};
use crate::scenario::{Exchange, Scenario};
use std::sync::Arc;
use std::thread;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Publish(u16),
    Subscribe(u32),
    /// Repeatedly subscribes and unsubscribes.
    Churn,
    Idle,
}

/// The connections of one thread.
#[derive(Debug, Default)]
pub(super) struct ThreadPlan {
    pub(super) purposes: Vec<Purpose>,
    pub(super) specs: Vec<ConnectionSpec>,
}

/// The number of load threads.
pub(crate) fn thread_count(scenario: &Scenario, settings: &Settings) -> Result<u32, LoadError> {
    let connections = match settings.role {
        None => active_connections(scenario),
        Some(Role::Publishers) => scenario.publishers,
        Some(Role::Subscribers) => active_connections(scenario) - scenario.publishers,
    };
    let invalid = |text: String| Err(LoadError::Settings(text));
    if settings.threads == Some(0) || settings.connections_per_thread == Some(0) {
        return invalid("there must be at least 1 thread, and 1 connection on each".to_owned());
    }
    let threads = match (settings.threads, settings.connections_per_thread) {
        (Some(threads), Some(per_thread))
            if u64::from(threads) * u64::from(per_thread) < u64::from(connections) =>
        {
            return invalid(format!(
                "{threads} threads with {per_thread} connections each are too few for the {connections} connections of \
                 this scenario. Set only one of the two, or larger numbers"
            ));
        }
        (Some(threads), _) => threads,
        (None, Some(per_thread)) => connections.div_ceil(per_thread),
        (None, None) => default_threads(),
    };
    if threads > THREADS_MAX {
        return invalid(format!(
            "{threads} load threads are too many (the limit is {THREADS_MAX}). Use more connections per thread"
        ));
    }
    Ok(threads.min(connections))
}

/// The connections of each thread.
pub(super) fn threads(
    scenario: &Scenario,
    target: &Target,
    names: &SubjectNames,
    settings: &Settings,
    thread_count: u32,
) -> Vec<ThreadPlan> {
    let mut planner = Planner {
        scenario,
        target,
        names,
        plans: (0..thread_count).map(|_| ThreadPlan::default()).collect(),
        is_spread: settings.is_spread,
        connection_count: 0,
        non_publishers: 0,
        tag: random_tag(),
    };
    if settings.role != Some(Role::Subscribers) {
        planner.add_publishers();
    }
    if settings.role == Some(Role::Publishers) {
        return planner.plans;
    }
    planner.add_subscribers();
    if scenario.churn_per_s > 0.0 {
        planner.add(Purpose::Churn, "churn".to_owned(), Arc::default(), None);
    }
    for idle in 0..scenario.idle_connections {
        let pattern = names.unused_subject("idle", u64::from(idle));
        planner.add(
            Purpose::Idle,
            format!("idle-{idle}"),
            Arc::new(vec![pattern]),
            None,
        );
    }
    planner.plans
}

/// The number of all connections of a scenario.
pub(super) fn connections(scenario: &Scenario) -> u64 {
    // A slow subscriber counts twice, because it also has an epoll instance.
    let slow = scenario.slow.map_or(0, |slow| 2 * slow.subscribers);
    u64::from(active_connections(scenario) + slow) + u64::from(scenario.idle_connections)
}

/// The number of file descriptors that a load needs besides its connections.
pub(super) fn other_files(thread_count: u32) -> u64 {
    8 * u64::from(thread_count) + 64
}

struct Planner<'a> {
    scenario: &'a Scenario,
    target: &'a Target,
    names: &'a SubjectNames,
    plans: Vec<ThreadPlan>,
    is_spread: bool,
    connection_count: u32,
    /// Number of non-publisher connections planned so far.
    non_publishers: usize,
    /// Makes the MQTT client ids unique to this run.
    tag: String,
}

impl Planner<'_> {
    fn add_publishers(&mut self) {
        for publisher in 0..self.scenario.publishers {
            let publisher = u16::try_from(publisher).unwrap_or(u16::MAX);
            let patterns = match (self.scenario.exchange, &self.scenario.jetstream) {
                (Exchange::Publish, None) => Vec::new(),
                _ => vec![format!("{}*", self.names.inbox(publisher))],
            };
            let name = format!("publisher-{publisher}");
            self.add(Purpose::Publish(publisher), name, Arc::new(patterns), None);
        }
    }

    fn add_subscribers(&mut self) {
        let mut cached_patterns: Option<(u32, Arc<Vec<String>>)> = None;
        for subscriber in self.subscribers_in_order() {
            if self.scenario.jetstream.is_some() {
                let inbox = vec![self.names.inbox_of_subscriber(subscriber)];
                let name = format!("subscriber-{subscriber}");
                self.add(Purpose::Subscribe(subscriber), name, Arc::new(inbox), None);
                continue;
            }
            let class = subjects::class_of_subscriber(self.scenario, subscriber);
            // The list can be long, so subscribers of the same class (group of subjects) share it.
            let patterns = match &cached_patterns {
                Some((cached_class, patterns)) if *cached_class == class => Arc::clone(patterns),
                _ => Arc::new(self.names.patterns(class)),
            };
            cached_patterns = Some((class, Arc::clone(&patterns)));
            let group = subjects::group_of_subscriber(self.scenario, subscriber);
            let group = group.map(|group| format!("group{group}"));
            let name = format!("subscriber-{subscriber}");
            self.add(Purpose::Subscribe(subscriber), name, patterns, group);
        }
    }

    /// Returns the order in which subscribers connect, which is shuffled if the target has
    /// publisher-subscriber pairs. Otherwise a server that assigns connections round-robin would
    /// put both ends of each pair on the same server thread.
    fn subscribers_in_order(&self) -> Vec<u32> {
        let mut subscribers: Vec<u32> = (0..self.scenario.subscribers).collect();
        if !self.target.pairs.is_empty() {
            let mut rng = Rng::new(1);
            subscribers.sort_by_cached_key(|_| rng.next_u64());
        }
        subscribers
    }

    fn add(
        &mut self,
        purpose: Purpose,
        name: String,
        patterns: Arc<Vec<String>>,
        group: Option<String>,
    ) {
        let thread = self.connection_count as usize % self.plans.len();
        let server = self.server_for(purpose);
        let client_id = || format!("{}-{}", self.tag, self.connection_count);
        let mqtt = self.scenario.mqtt.map(|mqtt| mqtt.options(client_id()));
        let plan = &mut self.plans[thread];
        plan.purposes.push(purpose);
        plan.specs.push(ConnectionSpec {
            name: format!("trunkline-bench-{name}"),
            patterns,
            group,
            source: source_address(self.connection_count, &self.target.server(server).address),
            server,
            mqtt,
        });
        self.connection_count += 1;
        self.non_publishers += usize::from(!matches!(purpose, Purpose::Publish(_)));
    }

    fn server_for(&self, purpose: Purpose) -> usize {
        let paired_server = match purpose {
            Purpose::Publish(number) => self.target.pair(number.into()).map(|pair| pair.from),
            Purpose::Subscribe(number) => self.target.pair(number).map(|pair| pair.to),
            Purpose::Churn | Purpose::Idle => None,
        };
        match (paired_server, purpose, self.target.peers.len()) {
            (Some(server), ..) => server,
            (_, _, peer_count) if self.is_spread => {
                self.connection_count as usize % (peer_count + 1)
            }
            (_, Purpose::Publish(_), _) | (_, _, 0) => 0,
            (_, _, peer_count) => 1 + self.non_publishers % peer_count,
        }
    }
}

fn active_connections(scenario: &Scenario) -> u32 {
    scenario.publishers + scenario.subscribers + u32::from(scenario.churn_per_s > 0.0)
}

/// Half of the CPUs. The rest are left for a server on the same machine.
fn default_threads() -> u32 {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    u32::try_from(processors / 2).unwrap_or(1).max(1)
}

const THREADS_MAX: u32 = 1024;

#[cfg(test)]
mod tests {
    use super::super::{Address, Pair};
    use super::*;

    fn scenario(publishers: u32, subscribers: u32) -> Scenario {
        Scenario {
            publishers,
            subscribers,
            ..Scenario::default()
        }
    }

    fn settings(threads: Option<u32>, connections_per_thread: Option<u32>) -> Settings {
        Settings {
            threads,
            connections_per_thread,
            ..Settings::default()
        }
    }

    fn target() -> Target {
        Target::new(Address::Unix("/server".into()), crate::wire::Protocol::Nats)
    }

    #[test]
    fn only_publishers_connect_to_the_first_server_of_a_cluster() {
        let scenario = scenario(3, 5);
        let cluster = Target::from_servers([target(), target(), target()]).unwrap();
        let plans = threads(
            &scenario,
            &cluster,
            &SubjectNames::new(&scenario, "tag"),
            &Settings::default(),
            1,
        );
        let servers: Vec<usize> = plans[0].specs.iter().map(|spec| spec.server).collect();
        assert_eq!(servers, [0, 0, 0, 1, 2, 1, 2, 1]);
    }

    #[test]
    fn spread_clients_take_all_servers_in_turn() {
        let scenario = scenario(4, 2);
        let cluster = Target::from_servers([target(), target(), target()]).unwrap();
        let settings = Settings {
            is_spread: true,
            ..Settings::default()
        };
        let names = SubjectNames::new(&scenario, "tag");
        let plans = threads(&scenario, &cluster, &names, &settings, 1);
        let servers: Vec<usize> = plans[0].specs.iter().map(|spec| spec.server).collect();
        assert_eq!(servers, [0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn pairs_say_where_each_end_connects_and_subscribers_come_in_another_order() {
        let scenario = scenario(16, 16);
        let site = Target {
            pairs: vec![Pair { from: 0, to: 1 }, Pair { from: 2, to: 0 }],
            ..Target::from_servers([target(), target(), target()]).unwrap()
        };
        let plan = threads(
            &scenario,
            &site,
            &SubjectNames::new(&scenario, "tag"),
            &Settings::default(),
            1,
        )
        .remove(0);
        let mut subscribers = Vec::new();
        for (purpose, spec) in plan.purposes.iter().zip(&plan.specs) {
            match *purpose {
                Purpose::Publish(number) => assert_eq!(spec.server, [0, 2][number as usize % 2]),
                Purpose::Subscribe(number) => {
                    assert_eq!(spec.server, [1, 0][number as usize % 2]);
                    subscribers.push(number);
                }
                Purpose::Churn | Purpose::Idle => panic!("the scenario has no {purpose:?}"),
            }
        }
        assert!(!subscribers.is_sorted());
        subscribers.sort_unstable();
        assert!(subscribers.into_iter().eq(0..16));
    }

    #[test]
    fn connections_per_thread_make_the_threads() {
        let scenario = scenario(5, 4);
        assert_eq!(
            thread_count(&scenario, &settings(None, Some(2))).unwrap(),
            5
        );
        assert_eq!(
            thread_count(&scenario, &settings(Some(3), None)).unwrap(),
            3
        );
        assert_eq!(
            thread_count(&scenario, &settings(Some(30), None)).unwrap(),
            9,
            "no thread without connections"
        );
        let error = thread_count(&scenario, &settings(Some(2), Some(2))).unwrap_err();
        assert!(
            error.to_string().contains("too few for the 9 connections"),
            "{error}"
        );
        assert!(thread_count(&scenario, &settings(Some(0), None)).is_err());
    }

    #[test]
    fn threads_get_the_connections_in_turn() {
        let scenario = Scenario {
            idle_connections: 3,
            churn_per_s: 1.0,
            ..scenario(2, 3)
        };
        let names = SubjectNames::new(&scenario, "tag");
        let plans = threads(&scenario, &target(), &names, &Settings::default(), 2);
        let purposes: Vec<Vec<Purpose>> = plans.iter().map(|plan| plan.purposes.clone()).collect();
        let expected = [
            vec![
                Purpose::Publish(0),
                Purpose::Subscribe(0),
                Purpose::Subscribe(2),
                Purpose::Idle,
                Purpose::Idle,
            ],
            vec![
                Purpose::Publish(1),
                Purpose::Subscribe(1),
                Purpose::Churn,
                Purpose::Idle,
            ],
        ];
        assert_eq!(purposes, expected);
    }
}
