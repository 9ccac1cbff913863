//! Makes the loads of servers with different capacities comparable. Performs no I/O.
//!
//! Placement and rebalancing both compare *levels*: a server's load, multiplied by the ratio of the
//! largest capacity to its own. Equally full servers therefore have equal levels.

/// The capacity of the largest server divided by this server's, in fixed point with [`ONE`] as 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scale(u128);

const ONE: u128 = 16;
/// Capacities within this fraction (1/8) of the largest count as equal. That covers capacities that
/// default to the free space of identical disks.
const TOLERANCE_DIVISOR: u64 = 8;

impl Scale {
    pub(super) const EQUAL: Scale = Scale(ONE);

    /// Computes the scales for servers with these capacities. A capacity of 0, which a server
    /// reports while its disk is full, means unknown.
    pub(super) fn from_capacities(capacities: &[u64]) -> Vec<Scale> {
        let largest = capacities.iter().copied().max().unwrap_or(0);
        let scale = |capacity: &u64| {
            if *capacity == 0 || *capacity >= largest - largest / TOLERANCE_DIVISOR {
                return Scale::EQUAL;
            }
            Scale((u128::from(largest) * ONE / u128::from(*capacity)).min(u32::MAX.into()))
        };
        capacities.iter().map(scale).collect()
    }

    pub(super) fn level(self, load: u64) -> u64 {
        saturate_u64(u128::from(load) * self.0 / ONE)
    }

    /// The level of every server if the loads were spread in proportion to the capacities.
    pub(super) fn mean_level(scales: &[Scale], loads: &[u64]) -> u64 {
        const PRECISION: u128 = 1 << 48;
        let relative_capacity: u128 = scales.iter().map(|scale| PRECISION * ONE / scale.0).sum();
        let total: u128 = loads.iter().copied().map(u128::from).sum();
        saturate_u64(total * PRECISION / relative_capacity.max(1))
    }
}

fn saturate_u64(value: u128) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}
