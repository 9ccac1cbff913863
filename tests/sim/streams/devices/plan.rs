//! What kind of run a seed is: which devices there are, how the server is configured, and what goes
//! wrong.

use super::mutants::Mutant;
use crate::chance::{chance, pick, range};
use crate::settings::options_with_streams;
use std::time::Duration;
use trunkline::base::ids::AccountId;
use trunkline::base::rng::Rng;
use trunkline::config::Options;
use trunkline::config::mqtt::Mqtt;
use trunkline::model::{Auth, Credentials, Permissions, Secret, User};

/// The device that gets all wills, in a session that never ends.
pub(super) const WATCHER: usize = 0;
/// Longer than a run before its last part.
pub(super) const EXPIRY_SECONDS: u32 = 1_000;
/// A small `max_session_bytes`.
pub(super) const QUEUE_BYTES: u64 = 600;
/// The restricted user can neither publish nor get it.
pub(super) const SECRET: &str = "secret/1";
/// The users, with their names as passwords. The second is restricted.
pub(super) const USERS: [&str; 2] = ["free", "restricted"];

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) devices: Vec<DevicePlan>,
    pub(super) rounds: u32,
    pub(super) steps: u32,
    /// The QoS that most messages and subscriptions have.
    pub(super) usual_qos: u8,
    /// How often a device ends its connection, in percent of its operations.
    pub(super) leaves: u32,
    /// How often a device that listens also answers, in percent.
    pub(super) diligence: u32,
    /// In how many thousand steps the server ends once.
    pub(super) crashes: u32,
    /// How often in a round the server stands still, until agents and the session store give each
    /// other up.
    pub(super) outages: u32,
    /// One file order in so many fails. 0: none.
    pub(super) failures: u32,
    /// How often a disk works, in percent of the steps.
    pub(super) disk_speed: u32,
    pub(super) has_stalls: bool,
    pub(super) has_short_queues: bool,
    /// The setting `session_stores` of the next start, and those of the starts after it.
    pub(super) stores: &'static [u8],
    ack_wait: Duration,
    max_ack_pending: u16,
    cache_bytes_max: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct DevicePlan {
    pub(super) is_v5: bool,
    pub(super) session: Lifetime,
    /// Its "receive maximum", in version 5.
    pub(super) window: u16,
    /// One for all, because MQTT orders only the messages of one QoS.
    pub(super) retained_qos: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifetime {
    Clean,
    Expiring,
    Endless,
}

impl DevicePlan {
    fn new(rng: &mut Rng) -> DevicePlan {
        use Lifetime::{Clean, Endless, Expiring};
        let session = *pick(rng, &[Clean, Clean, Expiring, Endless, Endless]);
        DevicePlan {
            is_v5: session == Expiring || chance(rng, 40),
            session,
            window: *pick(rng, &[1, 3, 100]),
            retained_qos: *pick(rng, &[0, 1, 1, 2]),
        }
    }

    pub(super) fn is_persistent(self) -> bool {
        self.session != Lifetime::Clean
    }
}

impl Plan {
    pub(super) fn new(rng: &mut Rng, seed: u64, mutant: Mutant) -> Plan {
        let mut devices: Vec<_> = (0..range(rng, 3, 6))
            .map(|_| DevicePlan::new(rng))
            .collect();
        devices[WATCHER].session = Lifetime::Endless;
        mutant.plan(Plan {
            devices,
            rounds: range(rng, 1, 3),
            steps: range(rng, 200, 1_000),
            usual_qos: *pick(rng, &[1, 2]),
            leaves: *pick(rng, &[1, 5, 15]),
            diligence: *pick(rng, &[15, 60, 100]),
            crashes: *pick(rng, &[0, 0, 2, 6]),
            outages: *pick(rng, &[0, 0, 0, 2]),
            failures: *pick(rng, &[0, 0, 0, 0, 0, 30]),
            disk_speed: *pick(rng, &[15, 40, 90]),
            has_stalls: chance(rng, 30),
            has_short_queues: chance(rng, 10),
            // A mutant must be caught within its seeds, whichever they are.
            stores: match seed % 8 {
                _ if mutant != Mutant::None => &[1],
                1 => &[1, 3],
                3 => &[4],
                5 => &[1, 1, 4, 8],
                7 => &[3, 8],
                _ => &[1],
            },
            ack_wait: Duration::from_millis(*pick(rng, &[10, 30_000])),
            max_ack_pending: *pick(rng, &[0, 0, 2]),
            cache_bytes_max: *pick(rng, &[0, 2_000, 1 << 30]),
        })
    }

    /// Whether the server may refuse requests, and close connections that have done no wrong.
    pub(super) fn is_rough(&self) -> bool {
        self.outages > 0 || self.failures > 0
    }

    /// Whether clean sessions get queues, as they do among several servers.
    fn queues_for_all(&self) -> bool {
        self.steps.is_multiple_of(3) && !self.has_short_queues
    }

    pub(super) fn options(&self, mutant: Mutant) -> Options {
        let mut mqtt = Mqtt {
            ack_wait: Some(self.ack_wait),
            max_ack_pending: self.max_ack_pending,
            session_stores: self.stores[0],
            ..Mqtt::default()
        };
        if self.has_short_queues && mutant != Mutant::EndlessQueue {
            mqtt.max_session_bytes = QUEUE_BYTES;
        }
        let user = |name: &str| {
            let mut permissions = Permissions::default();
            permissions.publish.deny = vec!["secret.>".to_owned()];
            permissions.subscribe.deny = vec!["secret.>".to_owned()];
            let is_restricted = name == USERS[1] && mutant != Mutant::NothingIsDenied;
            User {
                credentials: Credentials::Password {
                    name: name.to_owned(),
                    password: Secret::new(name),
                },
                account: AccountId::GLOBAL,
                permissions: is_restricted.then_some(permissions),
                connection_types: None,
                proxy_required: false,
            }
        };
        // With an empty domain, the session store may be on another server, and here it is not.
        let domain = self.queues_for_all().then(|| ("$G".into(), String::new()));
        Options {
            default_js_domains: domain.into_iter().collect(),
            mqtt: Some(mqtt),
            auth: Auth::Users(USERS.map(user).into()),
            ..options_with_streams(self.cache_bytes_max)
        }
    }
}
