//! Sentences about the figures that only some scenarios have: disk writes and slow subscribers.
//! Each covers the runs of one server in one case, and gives their medians.

use super::quantity::{bytes, count, plain, rate};
use crate::record::{Fate, Record, SlowSubscriber, Spread};

/// All notes on the runs.
pub(crate) fn all(runs: &[&Record]) -> Vec<String> {
    let mut notes = Vec::from_iter(disk_writes(runs));
    if let Some(text) = slow_subscribers(runs) {
        notes.push(format!("slow subscriber: {text}"));
    }
    notes
}

/// Returns a text such as `4.1 KiB written and 0.98 disk flushes per message`.
pub(crate) fn disk_writes(runs: &[&Record]) -> Option<String> {
    let written = median(
        runs.iter()
            .filter_map(|run| run.written_bytes_per_message()),
    );
    let flushes = median(runs.iter().filter_map(|run| run.flushes_per_message()));

    let mut parts = Vec::new();
    if let Some(written) = written {
        parts.push(format!("{} written", bytes(written)));
    }
    if let Some(flushes) = flushes {
        parts.push(format!("{} disk flushes", plain(flushes)));
    }
    if parts.is_empty() {
        return None;
    }
    Some(format!("{} per message", parts.join(" and ")))
}

/// Returns a text such as `read 20 k/s, missed 1,200 messages, was closed (Slow Consumer)`.
pub(crate) fn slow_subscribers(runs: &[&Record]) -> Option<String> {
    let subscribers: Vec<&SlowSubscriber> =
        runs.iter().flat_map(|run| &run.slow_subscribers).collect();
    let read_per_s = median(subscribers.iter().map(|slow| slow.read.messages_per_s))?;
    let mut missed: Vec<u64> = subscribers.iter().map(|slow| slow.missed).collect();
    missed.sort_unstable();
    let mut text = format!(
        "read {}, missed {} messages",
        rate(read_per_s),
        count(missed[missed.len() / 2])
    );

    for (fate, description) in [
        (Fate::Connected, "stayed connected"),
        (Fate::Unknown, "got no answer to its last ping"),
        (Fate::Closed, "was closed"),
    ] {
        let total = subscribers.len();
        let matching = subscribers.iter().filter(|slow| slow.fate == fate).count();
        if matching == total {
            text += &format!(", {description}");
        } else if matching > 0 {
            text += &format!(", {description} in {matching} of {total} cases");
        }
    }

    let server_error = subscribers
        .iter()
        .find_map(|slow| slow.server_error.as_ref());
    if let Some(error) = server_error {
        text += &format!(" ({error})");
    }
    Some(text)
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let values: Vec<f64> = values.collect();
    Some(Spread::from_values(&values)?.median)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::tests::record;
    use crate::record::Disk;
    use crate::scenario::{JetStream, Scenario};

    #[test]
    fn disk_writes_are_shown_only_for_streams_in_files() {
        let mut run = record(&Scenario::default(), "trunkline", 1000.0, 1.0);
        run.published.messages = 1000;
        run.server_cost.as_mut().unwrap().written_bytes = Some(4_096_000);
        assert!(all(&[&run]).is_empty());

        run.scenario.jetstream = Some(JetStream::default());
        run.disk = Some(Disk {
            flush_ns: 1,
            flush_slowest_ns: 1,
            flushes: Some(250),
        });
        assert_eq!(
            all(&[&run]),
            ["4 KiB written and 0.25 disk flushes per message"]
        );
    }

    #[test]
    fn different_fates_are_counted() {
        let mut run = record(&Scenario::default(), "trunkline", 1000.0, 1.0);
        let closed = SlowSubscriber {
            read: run.delivered,
            missed: 1200,
            fate: Fate::Closed,
            server_error: Some("Slow Consumer".to_owned()),
        };
        let connected = SlowSubscriber {
            read: run.delivered,
            missed: 0,
            fate: Fate::Connected,
            server_error: None,
        };
        run.slow_subscribers = vec![closed.clone(), connected, closed];

        assert_eq!(
            slow_subscribers(&[&run]).unwrap(),
            "read 1 k/s, missed 1,200 messages, stayed connected in 1 of 3 cases, was closed in 2 \
             of 3 cases (Slow Consumer)"
        );
    }
}
