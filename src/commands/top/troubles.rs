//! The alerts and fsync times of the whole cluster, from the console's lists. No I/O.
//!
//! Most of a stream's alerts are known only to its leader. These lists let `top` show the same
//! alerts whichever server it polls.

use super::number_format;
use super::sample::{list, text};
use serde::Deserialize;
use std::time::Duration;
use trunkline_base::cold::SortCold;

/// The response of one of the console's list endpoints.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
pub(super) struct Listed<T> {
    #[serde(deserialize_with = "list")]
    pub(super) rows: Vec<T>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Trouble {
    pub(super) level: String,
    #[serde(deserialize_with = "text")]
    pub(super) kind: String,
    #[serde(deserialize_with = "text")]
    about: String,
    /// The account id, as `/jsz` reports it.
    #[serde(deserialize_with = "text")]
    account: String,
    #[serde(deserialize_with = "text")]
    stream: String,
    #[serde(deserialize_with = "text")]
    consumer: String,
    #[serde(deserialize_with = "text")]
    failure: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Disk {
    #[serde(deserialize_with = "text")]
    name: String,
    flushes: Option<Flushes>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Flushes {
    mean_seconds: f64,
    longest_seconds: f64,
}

impl Trouble {
    /// Whether to display the alert. Of the notices, only restarts and lame duck mode are shown.
    /// The other notices are silenced alerts, or consequences of a planned restart.
    pub(super) fn is_shown(&self) -> bool {
        self.level != "notice" || ["restart", "lame_duck"].contains(&&*self.kind)
    }

    /// Returns the account, stream and consumer that the alert concerns.
    pub(super) fn key(&self) -> [String; 3] {
        [&self.account, &self.stream, &self.consumer].map(String::clone)
    }
}

/// Formats the alerts that no table row shows. Empty if there are none.
pub(super) fn line(troubles: &[Trouble]) -> String {
    let shown = troubles.iter().map(|one| {
        let account = if one.account == "$G" {
            ""
        } else {
            &one.account
        };
        let names = [account, &one.stream, &one.consumer, &one.about].into_iter();
        let what = if one.failure.is_empty() {
            &one.kind
        } else {
            &one.failure
        };
        let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
        format!("{what} ({})", names.join(", "))
    });
    match troubles {
        [] => String::new(),
        _ => format!("Troubles: {}", shown.collect::<Vec<_>>().join("  ")),
    }
}

/// Formats each server's mean and longest fsync time, slowest first. Empty if no server has written
/// anything.
pub(super) fn flush_times(disks: &[Disk]) -> String {
    let mut all: Vec<_> = disks
        .iter()
        .filter_map(|it| Some((&it.name, it.flushes?)))
        .collect();
    all.sort_cold_by(|(_, one), (_, other)| other.longest_seconds.total_cmp(&one.longest_seconds));
    let millis = |seconds: f64| match Duration::try_from_secs_f64(seconds) {
        Ok(span) if span.as_secs() > 9 => number_format::span(span),
        _ => format!("{:.1}ms", seconds * 1000.0),
    };
    let shown = all.iter().map(|(name, flushes)| {
        let [mean, longest] = [flushes.mean_seconds, flushes.longest_seconds].map(millis);
        format!("  Flush of {name}: {mean}, longest {longest}")
    });
    shown.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_disk_comes_first() {
        let page = r#"{"rows":[{"name":"a","flushes":{"mean_seconds":0.0004,"longest_seconds":0.002}},
            {"name":"b","flushes":null},{"name":"c\u001b","flushes":{"mean_seconds":0.02,"longest_seconds":3.04}}]}"#;
        let disks: Listed<Disk> = serde_json::from_str(page).unwrap();
        let shown = flush_times(&disks.rows);
        assert!(shown.ends_with(": 20.0ms, longest 3040.0ms  Flush of a: 0.4ms, longest 2.0ms"));
        assert!(!shown.contains('\u{1b}'));
    }
}
