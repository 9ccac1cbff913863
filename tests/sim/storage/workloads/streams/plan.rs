//! How the stream `S` and its consumers are configured, and what its clients do most.

use super::SUBJECTS;
use crate::chance::{chance, pick, range};
use serde_json::{Value, json};
use trunkline::base::rng::Rng;

#[derive(Clone, Debug)]
pub(in crate::storage) struct Plan {
    pub(in crate::storage) in_memory: bool,
    pub(in crate::storage) retention: &'static str,
    /// 0: none.
    pub(in crate::storage) max_messages: u32,
    max_bytes: u32,
    max_per_subject: u32,
    /// A full stream refuses messages, and removes none.
    discards_new: bool,
    pub(in crate::storage) consumers_min: u32,
    /// How often publishers want no answer, in percent.
    pub(in crate::storage) silent: u32,
    /// How often clients purge, delete and change consumers, in percent of their actions.
    pub(in crate::storage) changes: u32,
    /// How often they ask for single messages.
    pub(in crate::storage) gets: u32,
    /// All consumers wait briefly for acks, and deliver a message a few times only.
    pub(in crate::storage) is_impatient: bool,
    /// Clients often send acks and pulls to a consumer that has never existed.
    pub(in crate::storage) asks_nobody: bool,
    /// At the end, clients flood another stream while its disk stands still.
    pub(in crate::storage) floods: bool,
    /// At the end, the stream gets a maximum age.
    pub(in crate::storage) expires: bool,
}

impl Plan {
    pub(in crate::storage) fn any(rng: &mut Rng) -> Plan {
        let mut some = |percent, from, to| range(rng, from, to) * u32::from(chance(rng, percent));
        Plan {
            max_messages: some(25, 1, 60),
            max_bytes: some(15, 300, 20_000),
            max_per_subject: some(20, 1, 12),
            in_memory: chance(rng, 12),
            retention: pick::<&str>(rng, &["limits", "limits", "interest", "workqueue"]),
            discards_new: chance(rng, 20),
            consumers_min: 0,
            silent: *pick(rng, &[0, 0, 20]),
            changes: *pick(rng, &[0, 5, 15]),
            gets: *pick(rng, &[0, 5, 20]),
            is_impatient: chance(rng, 5),
            asks_nobody: chance(rng, 5),
            floods: chance(rng, 8),
            expires: chance(rng, 25),
        }
    }

    /// A stream in files that removes nothing by itself.
    pub(in crate::storage) fn plain(self) -> Plan {
        Plan {
            in_memory: false,
            retention: "limits",
            max_messages: 0,
            max_bytes: 0,
            max_per_subject: 0,
            discards_new: false,
            consumers_min: 1,
            silent: 0,
            changes: 0,
            asks_nobody: false,
            floods: false,
            expires: false,
            ..self
        }
    }

    pub(super) fn stream(&self) -> Value {
        json!({
            "name": "S", "subjects": ["s.*"], "description": "0", "retention": self.retention,
            "storage": if self.in_memory { "memory" } else { "file" },
            "max_msgs": self.max_messages, "max_bytes": self.max_bytes,
            "max_msgs_per_subject": self.max_per_subject,
            "discard": if self.discards_new { "new" } else { "old" },
            "allow_rollup_hdrs": true, "allow_atomic": true,
        })
    }

    /// A consumer that the stream may have.
    pub(super) fn consumer(&self, name: &str, is_single: bool, rng: &mut Rng) -> Value {
        let is_queue = self.retention == "workqueue";
        let is_push = chance(rng, 30);
        let policy = if is_queue || !is_push {
            "explicit"
        } else {
            *pick(rng, &["none", "all", "explicit"])
        };
        let mut config = json!({"durable_name": name, "ack_policy": policy});
        if is_queue || chance(rng, 40) {
            config["filter_subject"] = json!(format!("s.{}", rng.below(SUBJECTS)));
        }

        let (waits, limits): (&[u64], &[u64]) = match (self.is_impatient, is_single) {
            (true, true) => (&[5], &[2, 3]),
            (true, false) => (&[100], &[2, 3]),
            (false, true) => (&[30_000, 30_000, 5, 40], &[0, 0, 0, 3]),
            (false, false) => (&[700, 700, 3_000], &[0, 0, 0, 3]),
        };
        if policy != "none" {
            config["ack_wait"] = json!(pick(rng, waits) * 1_000_000);
            config["max_deliver"] = json!(pick(rng, limits));
            config["max_ack_pending"] = json!(pick(rng, &[0, 1, 5, 100]));
        }
        // These change when a message comes again, which only a single server's model checks.
        if policy == "explicit" && !is_single && chance(rng, 40) {
            config["backoff"] = json!([config["ack_wait"]]);
            config["metadata"] = json!({
                "trunkline.nak_backoff": "true", "trunkline.redeliver_on_disconnect": "true",
            });
        }
        if is_push {
            config["deliver_subject"] = json!(format!("push.{name}"));
        }
        if is_push && chance(rng, 40) {
            config["flow_control"] = json!(true);
            config["idle_heartbeat"] = json!(1_000_000_000);
        }
        config
    }
}
