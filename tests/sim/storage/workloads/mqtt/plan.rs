//! Which devices there are, what they do most, and how the servers are configured for them.

use super::cases::Script;
use crate::chance::{chance, pick, range};
use crate::storage::mutant::Mutant;
use crate::storage::plan;
use trunkline::base::rng::Rng;

/// The device that gets all wills, in a session that never ends.
pub(super) const WATCHER: usize = 0;
/// Longer than a run before its last part.
pub(super) const EXPIRY_SECONDS: u32 = 20_000;
/// A small `max_session_bytes`.
pub(super) const QUEUE_BYTES: u64 = 600;
/// The restricted user can neither publish nor get it.
pub(super) const SECRET: &str = "secret/1";
/// The users, with their names as passwords. The second is restricted.
pub(super) const USERS: [&str; 2] = ["free", "restricted"];

#[derive(Clone, Debug)]
pub(in crate::storage) struct Plan {
    pub(super) devices: Vec<DevicePlan>,
    /// The QoS that most messages and subscriptions have.
    pub(in crate::storage) usual_qos: u8,
    /// How often a device ends its connection, in percent of its actions.
    pub(in crate::storage) leaves: u32,
    /// How often a device that listens also answers, in percent.
    pub(in crate::storage) diligence: u32,
    pub(in crate::storage) has_short_queues: bool,
    /// The way from a server to each device is narrow.
    pub(super) is_narrow: bool,
    /// The setting `session_stores` in each revision of the configuration. The last one stays.
    pub(super) stores: &'static [u8],
    /// What the devices do in place of random actions.
    pub(super) script: Option<Script>,
    /// Whether clean sessions get queues, as they do among several servers.
    queues_for_all: bool,
    ack_wait_millis: u32,
    max_ack_pending: u16,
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
    pub(in crate::storage) fn any(rng: &mut Rng) -> Plan {
        let mut devices: Vec<_> = (0..range(rng, 3, 6))
            .map(|_| DevicePlan::new(rng))
            .collect();
        devices[WATCHER].session = Lifetime::Endless;
        let has_short_queues = chance(rng, 10);
        let stores: [&[u8]; 8] = [
            &[1],
            &[1],
            &[1],
            &[1],
            &[1, 3],
            &[4],
            &[1, 1, 4, 8],
            &[3, 8],
        ];
        Plan {
            devices,
            usual_qos: *pick(rng, &[1, 2]),
            leaves: *pick(rng, &[1, 5, 15]),
            diligence: *pick(rng, &[15, 60, 100]),
            has_short_queues,
            is_narrow: chance(rng, 10),
            stores: pick::<&[u8]>(rng, &stores),
            script: None,
            queues_for_all: chance(rng, 30) && !has_short_queues,
            ack_wait_millis: *pick(rng, &[10, 30_000]),
            max_ack_pending: *pick(rng, &[1024, 1024, 2]),
        }
    }

    pub(in crate::storage) fn plain(self) -> Plan {
        Plan {
            has_short_queues: false,
            is_narrow: false,
            stores: &[1],
            ..self
        }
    }

    pub(in crate::storage) fn config(&self, run: &plan::Plan, revision: usize) -> String {
        let is_short = self.has_short_queues && run.mutant != Mutant::EndlessQueue;
        let mut text = format!(
            "mqtt {{ port: 1883, ack_wait: \"{}ms\", max_ack_pending: {}, session_stores: {}\n\
             max_session_bytes: {}, stream_replicas: {} }}\n",
            self.ack_wait_millis
                .max(if run.is_single() { 0 } else { 700 }),
            self.max_ack_pending,
            self.stores[revision.min(self.stores.len() - 1)],
            if is_short { QUEUE_BYTES } else { 1 << 30 },
            run.replicas,
        );

        let [free, restricted] = USERS;
        let denied = if run.mutant == Mutant::NothingIsDenied {
            "none"
        } else {
            "secret.>"
        };
        text += &format!(
            "no_auth_user: {free}\nauthorization {{ timeout: 1000000, users: [\n{{ user: {free}, password: {free} }}\n\
             {{ user: {restricted}, password: {restricted}, permissions: {{\n\
             publish: {{ deny: \"{denied}\" }}, subscribe: {{ deny: \"{denied}\" }} }} }} ] }}\n"
        );
        // With an empty domain, the session store may be on another server, and here it is not.
        if self.queues_for_all && run.is_single() {
            text += "default_js_domain { \"$G\": \"\" }\n";
        }
        text
    }
}
