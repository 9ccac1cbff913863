//! Rebuilds the states (configurations, consumer progress and so on) of a corrupt stream for its
//! new log. *Used by `trunkline store repair`.*
//!
//! The result matches what the server would recover at startup (see the module `saved`), except for
//! a lost configuration: at startup, such a stream stays offline.

use super::is_readable;
use crate::config::{self, AccountLimits, ServerLimits, StreamConfig};
use crate::consumer::PortableProgress;
use crate::consumer::config::ConsumerConfig;
use crate::json::{self, Time};
use crate::stream::core::LOST_WORK_STATE;
use crate::stream::saved::{
    Created, Damage, STREAM, States, config_state_name, consumer_of, parse_state, safe_progress,
    stream_definition,
};
use crate::stream::service::Services;
use crate::stream::sourcing::POSITIONS;
use std::collections::BTreeSet;
use trunkline_log::{DamageReport, LOSSES_STATE, Log, PENDING_LOSS_STATE, SavedState, Suspicion};

#[derive(Debug)]
pub struct RepairedStates {
    pub config: StreamConfig,
    states: States,
    /// Describes what was lost or changed, for the operator.
    pub notes: Vec<String>,
}

impl RepairedStates {
    /// Repairs the states `found` in a log, whose corruption `report` describes. `fallbacks` are
    /// possibly older states from elsewhere, best first. `now` is the wall-clock time in
    /// nanoseconds.
    ///
    /// # Errors
    /// Fails if there is no configuration, and `name` is not a valid stream name.
    pub fn repair(
        name: &str,
        found: &States,
        report: &DamageReport,
        fallbacks: &[&States],
        now: u64,
        services: Services,
    ) -> Result<RepairedStates, String> {
        let mut states = found.clone();
        let mut notes = Vec::new();
        let found_definition = stream_definition(found);
        let is_config_lost = found_definition.is_none();
        let mut definition = match found_definition {
            Some(definition) => definition,
            None => replace_definition(name, fallbacks, now, &mut states, &mut notes)?,
        };

        // The damage is carried over without the confirmed gaps, which belong to the old log.
        definition.damage.add(report, definition.config.retention);
        let mut damage = Damage::default();
        damage.is_unconfirmed = definition.damage.is_unconfirmed || is_config_lost;
        damage.offline_consumers = definition.damage.offline_consumers;
        damage.loss = definition.damage.loss;

        // The log may have lost all records of a consumer.
        let mut state_names = Vec::from_iter(states.keys().chain(report.suspect_states.keys()));
        if damage.is_unconfirmed || !report.gaps.is_empty() {
            state_names.extend(fallbacks.iter().flat_map(|fallback| fallback.keys()));
        }
        let consumers = state_names.into_iter().filter_map(|name| consumer_of(name));

        let mut repaired = States::new();
        for name in BTreeSet::from_iter(consumers) {
            if !damage.offline_consumers.contains(name)
                && let Some((consumer, was_rewound)) = repair_consumer(name, &states, report, now)
            {
                repaired.extend(consumer);
                if was_rewound {
                    notes.push(format!("consumer {name:?} will redeliver some messages"));
                }
            } else {
                damage.offline_consumers.insert(name.to_owned());
                notes.push(format!(
                    "LOST: consumer {name:?}. Create it again, or delete it"
                ));
            }
        }

        let of_service = service_states(&states, report, fallbacks, services, &mut notes);
        repaired.extend(of_service);
        if damage.is_unconfirmed {
            let note = "check its configuration and that no consumer is missing, and update the \
                        stream. Until then its limits are not enforced";
            notes.push(note.to_owned());
        }

        // Keep the losses, and those source positions and counts of lost work that are readable.
        for (name, saved) in states {
            let is_losses = [PENDING_LOSS_STATE, LOSSES_STATE].contains(&&*name);
            let is_progress = *name == *POSITIONS || name.starts_with(LOST_WORK_STATE);
            if is_losses || is_progress && is_readable(&name, &saved, services) {
                repaired.insert(name, saved);
            }
        }

        definition.damage = damage;
        repaired.insert(STREAM.into(), full_state(json::write(&definition)));
        Ok(RepairedStates {
            config: definition.config,
            states: repaired,
            notes,
        })
    }

    pub fn save(&self, log: &mut Log) {
        for (name, saved) in &self.states {
            log.put_state(name, &saved.value);
            for change in &saved.changes {
                log.change_state(name, change);
            }
        }
    }
}

/// Replaces a lost configuration with that of the best fallback, or else with the defaults. That
/// fallback's other states fill the gaps in `states`.
fn replace_definition(
    name: &str,
    fallbacks: &[&States],
    now: u64,
    states: &mut States,
    notes: &mut Vec<String>,
) -> Result<Created<StreamConfig>, String> {
    for fallback in fallbacks {
        if let Some(definition) = stream_definition(fallback) {
            notes.push("its configuration is taken from an earlier record of it".to_owned());
            for (name, saved) in *fallback {
                states.entry(name.clone()).or_insert_with(|| saved.clone());
            }
            return Ok(definition);
        }
    }

    let note = "LOST: its configuration. It has the defaults, and its name as its only subject";
    notes.push(note.to_owned());
    let config = StreamConfig {
        name: name.to_owned(),
        ..StreamConfig::default()
    };
    let config = config::check(config, &AccountLimits::default(), &ServerLimits::default())
        .map_err(|error| error.description.into_owned())?;
    Ok(Created {
        config,
        created: Time::since_epoch(now),
        ..Created::default()
    })
}

/// Returns a consumer's states, and whether it was rewound. Returns `None` if it cannot be
/// recovered. `restore_consumer` applies the same rules at startup.
fn repair_consumer(
    name: &str,
    states: &States,
    report: &DamageReport,
    now: u64,
) -> Option<(States, bool)> {
    let config_name: Box<[u8]> = config_state_name(name).into();
    let name: Box<[u8]> = name.as_bytes().into();
    let config_suspicion = report.suspect_states.get(&config_name).copied();
    let progress_suspicion = report.suspect_states.get(&name).copied();
    if config_suspicion == Some(Suspicion::Lost) {
        return None;
    }

    let saved = states.get(&config_name)?;
    let config = parse_state::<Created<ConsumerConfig>>(saved)?.config;
    let mut repaired = States::from([(config_name, saved.clone())]);
    let Some(saved) = states.get(&name) else {
        // The consumer has no saved progress. That is only acceptable if neither state is suspect,
        // because otherwise the record of its start position may have been lost.
        let is_intact = config_suspicion.is_none() && progress_suspicion.is_none();
        return is_intact.then_some((repaired, false));
    };

    let (progress, was_rewound) = safe_progress(saved, progress_suspicion)?;
    let state = if was_rewound {
        let progress = PortableProgress::from_state(&progress, &config);
        full_state(progress.to_state(&config, now / 1_000_000_000))
    } else {
        saved.clone()
    };
    repaired.insert(name, state);
    Some((repaired, was_rewound))
}

/// Returns the states of the stream's service, such as the MQTT session store. A state whose value
/// is lost falls back to an earlier record.
fn service_states(
    found: &States,
    report: &DamageReport,
    fallbacks: &[&States],
    services: Services,
    notes: &mut Vec<String>,
) -> States {
    let names = BTreeSet::from_iter(found.keys().chain(report.suspect_states.keys()));
    let mut repaired = States::new();
    for name in names {
        let Some(format) = services.for_state(name) else {
            continue;
        };

        let sources = std::iter::once(&found).chain(fallbacks);
        let mut records = sources.filter_map(|states| states.get(name));
        let noun = format.noun;
        let display_name = String::from_utf8_lossy(name);
        let Some(saved) = records.find(|saved| (format.is_readable)(saved)) else {
            notes.push(format!("LOST: the {noun} {display_name:?}"));
            continue;
        };

        if report.suspect_states.contains_key(name) || found.get(name) != Some(saved) {
            notes.push(format!(
                "the {noun} {display_name:?} {}",
                format.rollback_note
            ));
        }
        repaired.insert(name.clone(), saved.clone());
    }
    repaired
}

pub(super) fn full_state(value: Vec<u8>) -> SavedState {
    SavedState {
        value,
        changes: Vec::new(),
    }
}
