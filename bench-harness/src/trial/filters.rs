//! Filters with a wildcard in the middle, over many retained messages of MQTT.
//!
//! Each site has [`TOPICS_PER_SITE`] topics. `site/+/x` matches one topic of every site.
//! `site/+/alarm` matches a single topic, in the last site, so it measures only the cost of the
//! search.

use super::devices::{connect_one, options, timed};
use super::{Metric, Trial, TrialContext, Values};
use crate::record::Spread;
use crate::report::quantity::pluralize;
use crate::scenario::mqtt::Version;
use crate::wire::Wire;
use crate::wire::mqtt::Options;
use std::error::Error;

const ALL_SITES: Metric = Metric::new("each_ns", "site/+/x, until the message of each site");
const ALL_SITES_CPU: Metric = Metric::new("each_cpu_ns", "CPU for that");
const SINGLE_MATCH: Metric = Metric::new("one_ns", "site/+/alarm, until its only message");
const SINGLE_MATCH_CPU: Metric = Metric::new("one_cpu_ns", "CPU for that");

/// Number of topics per site.
const TOPICS_PER_SITE: usize = 100;
/// Number of subscriptions per filter, each from a new client. The results are their medians.
const SAMPLES: usize = 11;

#[derive(Debug)]
pub struct Filters {
    /// Number of retained messages, rounded up to whole sites.
    pub count: u32,
    pub version: Version,
}

impl Trial for Filters {
    fn description(&self) -> String {
        let messages = pluralize(self.sites() * TOPICS_PER_SITE, "retained message");
        format!(
            "{messages} of {}, read with QoS 0.",
            pluralize(self.sites(), "site")
        )
    }

    fn metrics(&self) -> &'static [Metric] {
        &[ALL_SITES, ALL_SITES_CPU, SINGLE_MATCH, SINGLE_MATCH_CPU]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let retaining = Options {
            retain: true,
            ..options("sender", self.version, 1)
        };
        let mut sender = connect_one(context, &retaining)?;
        sender
            .publish_all((0..self.sites() * TOPICS_PER_SITE).map(|number| self.subject(number)))?;
        let (all_sites_ns, all_sites_cpu_ns) = self.read(context, "x", 0)?;
        let (single_ns, single_cpu_ns) = self.read(context, "alarm", self.sites() - 1)?;
        context.cluster.kill(&[0]);
        Ok(vec![
            (ALL_SITES, all_sites_ns),
            (ALL_SITES_CPU, all_sites_cpu_ns),
            (SINGLE_MATCH, single_ns),
            (SINGLE_MATCH_CPU, single_cpu_ns),
        ])
    }
}

impl Filters {
    fn sites(&self) -> usize {
        (self.count as usize).div_ceil(TOPICS_PER_SITE)
    }

    fn subject(&self, number: usize) -> String {
        match (number / TOPICS_PER_SITE, number % TOPICS_PER_SITE) {
            (site, 0) => format!("site.{site}.x"),
            (site, 1) if site + 1 == self.sites() => format!("site.{site}.alarm"),
            (site, topic) => format!("site.{site}.value-{topic}"),
        }
    }

    /// Returns the median elapsed time and CPU time for reading the topic `topic_name` of all sites
    /// from `first_site` on.
    fn read(
        &self,
        context: &TrialContext<'_>,
        topic_name: &str,
        first_site: usize,
    ) -> Result<(f64, f64), Box<dyn Error>> {
        let pattern = format!("site.*.{topic_name}");
        let suffix = format!(".{topic_name}");
        let site_index = |_, subject: &str| {
            let site = subject.strip_prefix("site.")?.strip_suffix(&suffix)?;
            site.parse::<usize>().ok()?.checked_sub(first_site)
        };
        let mut times_ns = Vec::new();
        let mut costs_ns = Vec::new();
        // Keep all clients open, because closing one would cost the server time during the next
        // sample.
        let mut readers = Vec::new();
        for sample in 0..SAMPLES {
            let mut reader = connect_one(
                context,
                &options(&format!("{topic_name}-{sample}"), self.version, 0),
            )?;
            let ((), elapsed_ns, cpu_ns) = timed(context, || {
                reader.send(0, |wire, out| wire.subscribe(out, 1, &pattern, None))?;
                reader.expect_messages(self.sites() - first_site, site_index)
            })?;
            times_ns.push(elapsed_ns);
            costs_ns.push(cpu_ns);
            readers.push(reader);
        }
        let median = |values: &[f64]| {
            Spread::from_values(values)
                .expect("there are samples")
                .median
        };
        Ok((median(&times_ns), median(&costs_ns)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_site_has_an_x_and_only_the_last_one_an_alarm() {
        let filters = Filters {
            count: 250,
            version: Version::V3,
        };
        let all = (0..filters.sites() * TOPICS_PER_SITE).map(|number| filters.subject(number));
        let special: Vec<String> = all.filter(|subject| !subject.contains("value")).collect();
        assert_eq!(
            special,
            ["site.0.x", "site.1.x", "site.2.x", "site.2.alarm"]
        );
    }
}
