//! Derives the configuration of a *copy* (a stream on the new servers) from its *original* on the
//! old servers, and adds or removes the original's fence.
//!
//! A fenced stream listens on a single unused subject, so publishers get "no responders". Its real
//! subjects are saved in its metadata. One update changes both, so a crash cannot lose them.

use super::Sides;
use crate::client::StreamInfo;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trunkline_api::config::StreamConfig;
use trunkline_api::config::filling::FILLING_KEY;
use trunkline_api::json::Time;

const FENCE_KEY: &str = "moved_to_trunkline";

/// The value of [`FENCE_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Fence {
    subjects: Vec<String>,
    /// The stream's creation time. A standalone nats-server may report a different one after an
    /// update and a restart.
    created: Time,
    /// The last migrated sequence, set once the copy is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_seq: Option<u64>,
    /// The epoch (attempt number) of the cut-over that owns the fence. Release 0.5 did not write
    /// it.
    #[serde(default)]
    pub(crate) epoch: u64,
    /// The stream's position in the order in which fences are removed, so that no stream
    /// republishes into a fenced one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    turn: Option<usize>,
}

/// The data that a new fence records besides its epoch.
#[derive(Clone, Copy)]
pub(crate) enum FenceData {
    UnfenceOrder(usize),
    /// The stream has moved. Contains the last migrated sequence.
    Moved(u64),
}

pub(crate) fn fence_subject(stream: &str) -> String {
    format!("_TRUNKLINE_FENCE.{stream}")
}

pub(crate) fn fence_of(original: &StreamInfo) -> Option<Fence> {
    let config = &original.config.parsed;
    if config.subjects != [fence_subject(&config.name)] {
        return None;
    }
    serde_json::from_str(config.metadata.get(FENCE_KEY)?).ok()
}

/// Whether clients can publish to the stream.
pub(crate) fn accepts_publishes(original: &StreamInfo) -> bool {
    let config = &original.config.parsed;
    !config.subjects.is_empty() && !config.sealed && fence_of(original).is_none()
}

/// The creation time, which identifies an incarnation of a stream.
pub(crate) fn created(original: &StreamInfo) -> Time {
    fence_of(original).map_or(original.created, |fence| fence.created)
}

/// The stream's real subjects, ignoring any fence.
pub(crate) fn real_subjects(original: &StreamInfo) -> Vec<String> {
    fence_of(original).map_or_else(
        || original.config.parsed.subjects.clone(),
        |fence| fence.subjects,
    )
}

/// The stream's position in the unfencing order. By default, a stream that republishes comes last.
pub(crate) fn unfence_order(original: &StreamInfo) -> usize {
    match fence_of(original).and_then(|fence| fence.turn) {
        Some(order) => order,
        None if original.config.parsed.republish.is_some() => usize::MAX,
        None => 0,
    }
}

/// Returns the configuration update that fences a stream.
pub(crate) fn fenced_config(original: &StreamInfo, epoch: u64, data: FenceData) -> Value {
    let (order, last_seq) = match data {
        FenceData::UnfenceOrder(order) => (Some(order), None),
        FenceData::Moved(last) => (fence_of(original).and_then(|fence| fence.turn), Some(last)),
    };
    let fence = Fence {
        subjects: real_subjects(original),
        created: created(original),
        last_seq,
        epoch,
        turn: order,
    };
    let mut config = original.config.raw.clone();
    config["subjects"] = json!([fence_subject(original.name())]);
    config["metadata"][FENCE_KEY] = json!(fence).to_string().into();
    config
}

/// Returns the configuration update that restores a stream's subjects.
pub(crate) fn unfenced_config(original: &StreamInfo) -> Value {
    let mut config = original.config.raw.clone();
    config["subjects"] = real_subjects(original).into();
    if let Some(metadata) = config["metadata"].as_object_mut() {
        metadata.remove(FENCE_KEY);
    }
    config
}

/// Strips the metadata that servers and the fence have added.
pub(super) fn strip_server_metadata(mut config: StreamConfig) -> StreamConfig {
    (config.metadata).retain(|key, _| !key.starts_with("_nats.") && key != FENCE_KEY);
    config
}

/// The configuration of a copy while it is being filled.
pub(crate) fn copy_config(original: &StreamInfo, sides: &Sides) -> StreamConfig {
    let mut config = strip_server_metadata(original.config.parsed.clone());
    config.subjects = real_subjects(original);
    (config.metadata).insert(FILLING_KEY.to_owned(), created(original).to_string());

    // A stream cannot be created with these settings.
    config.sealed = false;
    config.mirror_direct &= config.mirror.is_some();
    let is_standalone = sides.new.server.cluster.is_empty();
    if is_standalone {
        config.num_replicas = 1;
    }
    if is_standalone || sides.drops_placement {
        config.placement = None;
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(config: &Value, created: &str) -> StreamInfo {
        serde_json::from_value(json!({ "config": config, "created": created })).unwrap()
    }

    #[test]
    fn a_fence_keeps_all_that_is_needed_to_remove_it() {
        let config =
            json!({"name": "S", "subjects": ["a", "b.>"], "later": 1, "metadata": {"k": "v"}});
        let open = stream(&config, "2026-01-01T00:00:00.5Z");
        let closed = stream(
            &fenced_config(&open, 1, FenceData::UnfenceOrder(3)),
            "2026-06-06T00:00:00Z",
        );
        let twice = stream(
            &fenced_config(&closed, 2, FenceData::Moved(7)),
            "2026-06-06T00:00:00Z",
        );
        assert!(accepts_publishes(&open) && !accepts_publishes(&twice));
        assert_eq!(fence_of(&twice).unwrap().last_seq, Some(7));
        assert_eq!((unfence_order(&open), unfence_order(&twice)), (0, 3));
        assert_eq!(
            (created(&twice), unfenced_config(&twice)),
            (open.created, config)
        );
    }

    #[test]
    fn other_subjects_end_a_fence() {
        let open = stream(&json!({"name": "S", "subjects": ["a"]}), "");
        let mut edited = fenced_config(&open, 1, FenceData::UnfenceOrder(0));
        edited["subjects"] = json!(["c"]);
        let edited = stream(&edited, "");
        assert!(accepts_publishes(&edited));
        assert_eq!(real_subjects(&edited), ["c"]);
    }
}
