//! Computes a case's costs per operation, and the ceilings that they imply. Each figure is the
//! median of the case's samples, and is absent if it was not measured.

use crate::record::{ScalingCase, ScalingSample, Spread};

const NS_PER_S: f64 = 1e9;

impl ScalingCase {
    /// The CPU time of all threads per operation.
    pub(crate) fn cpu_ns(&self) -> Option<f64> {
        self.per_operation(|sample| Some(sample.server_cost.user_ns + sample.server_cost.system_ns))
    }

    /// The CPU time of the busiest thread per operation.
    pub(crate) fn busiest_ns(&self) -> Option<f64> {
        self.per_operation(|sample| Some(sample.server_cost.threads.first()?.cpu_ns))
    }

    pub(crate) fn busiest_share(&self) -> Option<f64> {
        self.median(|sample| sample.server_cost.busiest_thread)
    }

    /// Voluntary context switches per operation.
    pub(crate) fn wake_ups(&self) -> Option<f64> {
        self.per_operation(|sample| Some(sample.server_cost.voluntary_switches))
    }

    /// The growth of resident memory during the measurement, per operation.
    pub(crate) fn memory_bytes(&self) -> Option<f64> {
        self.per_operation(|sample| {
            let cost = &sample.server_cost;
            Some(
                cost.memory_peak_bytes
                    .saturating_sub(cost.memory_before_bytes),
            )
        })
    }

    pub(crate) fn acks_per_fsync(&self) -> Option<f64> {
        self.median(|sample| Some(sample.operations as f64 / sample.fsyncs?.max(1) as f64))
    }

    pub(crate) fn per_s(&self) -> Option<f64> {
        self.median(|sample| sample.per_s)
    }

    /// Models the rate at which the busiest thread would use a whole core.
    pub(crate) fn thread_ceiling_per_s(&self) -> Option<f64> {
        if !self.samples.first()?.saturating {
            return None;
        }
        Some(NS_PER_S / self.busiest_ns()?)
    }

    /// Models the rate at which each server would use all of `cores`, if its work divided evenly.
    pub(crate) fn even_ceiling_per_s(&self, cores: u8) -> Option<f64> {
        let sample = self.samples.first()?;
        if !sample.saturating {
            return None;
        }
        Some(NS_PER_S * f64::from(cores) * sample.servers as f64 / self.cpu_ns()?)
    }

    fn per_operation(&self, total: fn(&ScalingSample) -> Option<u64>) -> Option<f64> {
        self.median(|sample| Some(total(sample)? as f64 / sample.operations.max(1) as f64))
    }

    fn median(&self, figure: impl Fn(&ScalingSample) -> Option<f64>) -> Option<f64> {
        let values: Vec<f64> = self.samples.iter().filter_map(figure).collect();
        Spread::from_values(&values).map(|spread| spread.median)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use serde_json::json;

    /// A case with 1,000 operations of 2 µs each, of which the busiest thread has a quarter.
    pub(crate) fn case(shards: Option<u8>, change: impl Fn(&mut ScalingSample)) -> ScalingCase {
        let cost = json!({
            "user_ns": 1_500_000, "system_ns": 500_000, "ns_per_message": 2000.0,
            "memory_before_bytes": 100_000, "memory_peak_bytes": 400_000,
            "voluntary_switches": 2000, "involuntary_switches": 1,
            "busiest_thread": 0.25, "threads": [{ "name": "shard-0", "cpu_ns": 500_000 }],
        });
        let mut sample = ScalingSample {
            operations: 1000,
            per_s: None,
            saturating: true,
            servers: 1,
            fsyncs: Some(50),
            server_cost: serde_json::from_value(cost).unwrap(),
        };
        change(&mut sample);
        ScalingCase {
            load: "pairs".to_owned(),
            server: "server".to_owned(),
            shards,
            samples: vec![sample],
            failure: None,
        }
    }

    #[test]
    fn costs_are_divided_by_the_operations() {
        let case = case(Some(8), |_| {});
        assert_eq!(case.cpu_ns(), Some(2000.0));
        assert_eq!(case.busiest_ns(), Some(500.0));
        assert_eq!(case.wake_ups(), Some(2.0));
        assert_eq!(case.memory_bytes(), Some(300.0));
        assert_eq!(case.acks_per_fsync(), Some(20.0));
    }

    #[test]
    fn a_ceiling_follows_the_busiest_thread_or_the_cores_of_all_servers() {
        let single = case(Some(8), |_| {});
        assert_eq!(single.thread_ceiling_per_s(), Some(2e6));
        assert_eq!(single.even_ceiling_per_s(8), Some(4e6));

        let routed = case(None, |sample| sample.servers = 2);
        assert_eq!(routed.even_ceiling_per_s(8), Some(8e6));

        let paced = case(Some(8), |sample| sample.saturating = false);
        assert_eq!(paced.thread_ceiling_per_s(), None);
        assert_eq!(paced.even_ceiling_per_s(8), None);
    }
}
