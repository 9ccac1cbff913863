//! An account's JetStream limits, including the tiers of a JWT, which give each replica count its
//! own limits. *Control path.* No I/O.

use super::Durability;
use serde::Serialize;

/// An account's JetStream limits, as reported by `$JS.API.INFO`. -1 means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct JetstreamLimits {
    pub max_memory: i64,
    pub max_storage: i64,
    pub max_streams: i64,
    pub max_consumers: i64,
    pub max_ack_pending: i64,
    pub memory_max_stream_bytes: i64,
    pub storage_max_stream_bytes: i64,
    pub max_bytes_required: bool,
    /// Whether the account's JWT has tiered limits. If so, the fields above hold the R1 tier,
    /// unless [`JetstreamLimits::for_replicas`] selected another.
    #[serde(skip)]
    pub is_tier: bool,
    #[serde(skip)]
    pub tiers: Tiers,
    /// Whether direct gets are consistent by default; a stream can override this. `None` uses the
    /// server's setting. Each server reads this from its own configuration.
    #[serde(skip)]
    pub consistent_reads: Option<bool>,
    /// The default durability of the account's streams. `None` uses the server's setting.
    #[serde(skip)]
    pub durability: Option<Durability>,
}

/// The limits of tiers R1 to R5. `None` for a tier that the JWT does not define.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tiers([Option<Tier>; TIERS]);

/// The seven numeric limits in field order, and `max_bytes_required`.
type Tier = ([i64; 7], bool);

const TIERS: usize = 5;

/// The number of integers in an encoded [`Tier`].
const TIER_NUMBERS: usize = 8;

impl JetstreamLimits {
    /// The tier of streams with one replica, and so of every stream on a single server.
    pub const TIER: &str = "R1";

    /// The top-level limits that `$JS.API.INFO` reports for an account with tiers.
    pub const ZERO: JetstreamLimits = JetstreamLimits::uniform(0);

    const fn uniform(limit: i64) -> JetstreamLimits {
        JetstreamLimits {
            max_memory: limit,
            max_storage: limit,
            max_streams: limit,
            max_consumers: limit,
            max_ack_pending: limit,
            memory_max_stream_bytes: limit,
            storage_max_stream_bytes: limit,
            max_bytes_required: false,
            is_tier: false,
            tiers: Tiers([None; TIERS]),
            consistent_reads: None,
            durability: None,
        }
    }

    /// Builds tiered limits, calling `tier_limits` for each tier. Returns `None` if no tier is
    /// defined.
    pub fn tiered(tier_limits: impl Fn(usize) -> Option<JetstreamLimits>) -> Option<Self> {
        let tiers = std::array::from_fn(|index| Some(tier_limits(index + 1)?.tier()));
        let limits = JetstreamLimits {
            is_tier: true,
            tiers: Tiers(tiers),
            ..JetstreamLimits::ZERO
        };
        let has_tiers = tiers.iter().any(Option::is_some);
        has_tiers.then(|| limits.for_replicas(1).unwrap_or(limits))
    }

    /// The limits for streams with the given replica count, or `None` if the account has no such
    /// tier.
    pub fn for_replicas(&self, replicas: i64) -> Option<JetstreamLimits> {
        if !self.is_tier {
            return Some(*self);
        }
        let index = usize::try_from(replicas.max(1) - 1).ok()?;
        Some(self.with_tier((*self.tiers.0.get(index)?)?))
    }

    /// Encodes the limits for another server: `is_tier` and the top-level limits, followed by the
    /// replica count and limits of each tier.
    pub fn to_numbers(&self) -> Vec<i64> {
        let top_level = (i64::from(self.is_tier), Some(self.tier()));
        let mut numbers = Vec::new();
        for (label, tier) in std::iter::once(top_level).chain((1..).zip(self.tiers.0)) {
            if let Some((limits, max_bytes_required)) = tier {
                numbers.push(label);
                numbers.extend(limits);
                numbers.push(i64::from(max_bytes_required));
            }
        }
        numbers
    }

    /// Decodes the output of [`JetstreamLimits::to_numbers`].
    pub fn from_numbers(numbers: &[i64]) -> Option<JetstreamLimits> {
        let (rows, []) = numbers.as_chunks::<{ 1 + TIER_NUMBERS }>() else {
            return None;
        };
        let mut rows = rows.iter().map(|[label, limits @ .., max_bytes_required]| {
            (*label, (*limits, *max_bytes_required != 0))
        });
        let (is_tier, top_level) = rows.next()?;
        let mut result = JetstreamLimits::ZERO.with_tier(top_level);
        result.is_tier = is_tier != 0;
        for (replicas, tier) in rows {
            let index = usize::try_from(replicas).ok()?.checked_sub(1)?;
            *result.tiers.0.get_mut(index)? = Some(tier);
        }
        Some(result)
    }

    fn tier(&self) -> Tier {
        let limits = [
            self.max_memory,
            self.max_storage,
            self.max_streams,
            self.max_consumers,
            self.max_ack_pending,
            self.memory_max_stream_bytes,
            self.storage_max_stream_bytes,
        ];
        (limits, self.max_bytes_required)
    }

    fn with_tier(mut self, (limits, max_bytes_required): Tier) -> JetstreamLimits {
        [
            self.max_memory,
            self.max_storage,
            self.max_streams,
            self.max_consumers,
            self.max_ack_pending,
            self.memory_max_stream_bytes,
            self.storage_max_stream_bytes,
        ] = limits;
        self.max_bytes_required = max_bytes_required;
        self
    }
}

impl Default for JetstreamLimits {
    fn default() -> JetstreamLimits {
        JetstreamLimits::uniform(-1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_tiers(tiers: &[usize]) -> Option<JetstreamLimits> {
        JetstreamLimits::tiered(|replicas| {
            let base = 10 * i64::try_from(replicas).unwrap();
            let tier = ([1, 2, 3, 4, 5, 6, 7].map(|one| base + one), replicas == 3);
            let limits = JetstreamLimits::ZERO.with_tier(tier);
            tiers.contains(&replicas).then_some(limits)
        })
    }

    #[test]
    fn each_number_of_replicas_has_its_own_tier() {
        let limits = with_tiers(&[1, 3]).unwrap();
        let storage = |replicas| Some(limits.for_replicas(replicas)?.max_storage);
        let expected = [Some(12), Some(12), None, Some(32), None, None];
        assert_eq!([0, 1, 2, 3, 5, 6].map(storage), expected);
        assert_eq!(limits.for_replicas(1), Some(limits));
        assert_eq!(with_tiers(&[3]).unwrap().max_storage, 0);
        assert_eq!(with_tiers(&[7]), None);
        let plain = JetstreamLimits::default();
        assert_eq!(plain.for_replicas(3), Some(plain));
    }

    #[test]
    fn limits_survive_as_numbers() {
        let tiered = with_tiers(&[3, 5]).unwrap();
        let chosen = tiered.for_replicas(3).unwrap();
        for limits in [JetstreamLimits::default(), tiered, chosen] {
            let numbers = limits.to_numbers();
            assert_eq!(JetstreamLimits::from_numbers(&numbers), Some(limits));
            assert_eq!(JetstreamLimits::from_numbers(&numbers[1..]), None);
        }
        for invalid in [&[][..], &[0; 18], &[6; 18], &[i64::MIN; 18]] {
            assert_eq!(JetstreamLimits::from_numbers(invalid), None);
        }
    }
}
