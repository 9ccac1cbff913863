//! An account's mappings as shown by `/accountz`. As in nats-server, destinations are sorted by
//! weight and show cumulative weights, which are the thresholds for the random choice of a
//! destination.

use serde::Serialize;
use trunkline_base::cold::SortCold;
use trunkline_base::subject::number_wildcards;
use trunkline_configuration::model::Mapping;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Destination<'a> {
    subject: String,
    weight: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<&'a str>,
}

/// The destinations of a mapping: first those for every cluster, then those for single clusters.
pub(super) fn destinations(mapping: &Mapping) -> Vec<Destination<'_>> {
    let mut clusters = vec![None];
    for destination in &mapping.destinations {
        let cluster = destination.cluster.as_deref();
        if !clusters.contains(&cluster) {
            clusters.push(cluster);
        }
    }

    let per_cluster = clusters
        .into_iter()
        .map(|cluster| cluster_destinations(mapping, cluster));
    per_cluster.flatten().collect()
}

fn cluster_destinations<'a>(
    mapping: &'a Mapping,
    cluster: Option<&'a str>,
) -> Vec<Destination<'a>> {
    let mut rows: Vec<Destination<'_>> = mapping
        .destinations
        .iter()
        .filter(|destination| destination.cluster.as_deref() == cluster)
        .map(|destination| Destination {
            subject: destination.subject.clone(),
            weight: destination.weight,
            cluster,
        })
        .collect();

    let total_weight: u8 = rows.iter().map(|row| row.weight).sum();
    let drops_rest = mapping
        .destinations
        .iter()
        .any(|destination| destination.subject == mapping.source);
    // The remaining weight keeps the original subject, unless the mapping lists its own source as a
    // destination. In that case the remainder is dropped.
    if total_weight < 100 && !drops_rest {
        rows.push(Destination {
            subject: number_wildcards(&mapping.source),
            weight: 100 - total_weight,
            cluster,
        });
    }

    rows.sort_cold_by_key(|row| row.weight);
    let mut cumulative = 0;
    for row in &mut rows {
        cumulative += row.weight;
        row.weight = cumulative;
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::model;

    fn shown(source: &str, to: &[(&str, u8, Option<&str>)]) -> Vec<(String, u8, Option<String>)> {
        let mapping = Mapping {
            source: source.to_owned(),
            destinations: to
                .iter()
                .map(|(subject, weight, cluster)| model::Destination {
                    subject: (*subject).to_owned(),
                    weight: *weight,
                    cluster: cluster.map(str::to_owned),
                })
                .collect(),
        };
        destinations(&mapping)
            .into_iter()
            .map(|row| (row.subject, row.weight, row.cluster.map(str::to_owned)))
            .collect()
    }

    #[test]
    fn weights_add_up_and_the_rest_keeps_its_subject() {
        let text = str::to_owned;
        assert_eq!(
            shown("a.*.b.*", &[("x", 50, None), ("y", 20, None)]),
            [
                (text("y"), 20, None),
                (text("a.$1.b.$2"), 50, None),
                (text("x"), 100, None)
            ]
        );
        assert_eq!(
            shown("a", &[("a", 10, None)]),
            [(text("a"), 10, None)],
            "the rest is dropped"
        );
        assert_eq!(
            shown("a", &[("x", 100, Some("east"))]),
            [(text("a"), 100, None), (text("x"), 100, Some(text("east")))]
        );
    }
}
