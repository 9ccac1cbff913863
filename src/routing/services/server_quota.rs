//! Rate limits on accounts' requests to the server's own services. *Off the hot path.*
//!
//! One connection serves all these requests. The quota reserves capacity on that connection for the
//! system account's requests, however busy the machine is.
//!
//! Invariants
//! - There is a quota for each account, and one for all accounts together. Both are byte rates with
//!   a burst of one second.
//! - The requester's own shard immediately rejects a request that exceeds the quota.

use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{
    ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX, SYSTEM_REQUEST_BYTES, SYSTEM_REQUESTS_BYTES_MAX,
};

/// The remaining quotas of one shard's clients.
#[derive(Debug)]
pub(super) struct ServerQuota {
    /// Indexed by account, up to the highest one that has made a request.
    by_account: Vec<TokenBucket>,
    global: TokenBucket,
}

/// A token bucket of bytes, which refills completely in one second.
#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    tokens: u64,
    refilled_at: MonoTime,
}

impl ServerQuota {
    pub(super) fn new() -> ServerQuota {
        ServerQuota {
            by_account: Vec::new(),
            global: TokenBucket::full(SYSTEM_REQUESTS_BYTES_MAX),
        }
    }

    /// Whether an account may make a request of `bytes` now. Deducts the bytes if so.
    pub(super) fn admit_request(
        &mut self,
        account: AccountId,
        bytes: usize,
        now: MonoTime,
    ) -> bool {
        let index = account.index();
        if self.by_account.len() <= index {
            let full = TokenBucket::full(ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX);
            self.by_account.resize(index + 1, full);
        }

        let account_bucket = &mut self.by_account[index];
        account_bucket.refill(ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX, now);
        self.global.refill(SYSTEM_REQUESTS_BYTES_MAX, now);

        // A request larger than the whole quota is allowed when the bucket is full.
        let bytes = (bytes as u64 + SYSTEM_REQUEST_BYTES).min(ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX);
        if account_bucket.tokens < bytes || self.global.tokens < bytes {
            return false;
        }

        account_bucket.tokens -= bytes;
        self.global.tokens -= bytes;
        true
    }

    /// Deducts more bytes for the request that was just admitted, saturating at zero.
    pub(super) fn deduct_extra(&mut self, account: AccountId, bytes: usize) {
        let account_bucket = self.by_account.get_mut(account.index());
        for bucket in account_bucket.into_iter().chain([&mut self.global]) {
            bucket.tokens = bucket.tokens.saturating_sub(bytes as u64);
        }
    }
}

impl TokenBucket {
    fn full(bytes_max: u64) -> TokenBucket {
        TokenBucket {
            tokens: bytes_max,
            refilled_at: MonoTime::ZERO,
        }
    }

    /// `bytes_max` is both the bucket's capacity and its refill rate per second.
    fn refill(&mut self, bytes_max: u64, now: MonoTime) {
        let micros = u64::try_from(now.since(self.refilled_at).as_micros()).unwrap_or(u64::MAX);
        let earned = bytes_max.saturating_mul(micros) / 1_000_000;
        // If less than one byte was earned, keep `refilled_at` so that the elapsed time
        // accumulates.
        if earned > 0 {
            self.tokens = self.tokens.saturating_add(earned).min(bytes_max);
            self.refilled_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const A: AccountId = AccountId(2);
    const B: AccountId = AccountId(3);

    /// The number of consecutive requests of `bytes` that are admitted.
    fn allowed(requests: &mut ServerQuota, account: AccountId, bytes: usize, now: MonoTime) -> u64 {
        (0..1_000_000)
            .take_while(|_| requests.admit_request(account, bytes, now))
            .count() as u64
    }

    #[test]
    fn an_account_has_a_burst_and_a_rate() {
        let mut requests = ServerQuota::new();
        let start = MonoTime::ZERO.after(Duration::from_secs(5));
        let most = ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX / SYSTEM_REQUEST_BYTES;
        assert_eq!(allowed(&mut requests, A, 0, start), most);
        assert_eq!(allowed(&mut requests, A, 0, start), 0);
        let later = start.after(Duration::from_millis(250));
        assert_eq!(allowed(&mut requests, A, 0, later), most / 4);
        let much_later = start.after(Duration::from_secs(60));
        assert_eq!(allowed(&mut requests, A, 0, much_later), most);
    }

    #[test]
    fn what_is_added_to_a_request_counts_too() {
        let mut requests = ServerQuota::new();
        assert!(requests.admit_request(A, 0, MonoTime::ZERO));
        requests.deduct_extra(A, 5 << 20);
        assert_eq!(allowed(&mut requests, A, 0, MonoTime::ZERO), 0);
        assert!(requests.admit_request(B, 0, MonoTime::ZERO));
    }

    #[test]
    fn each_account_has_its_own_quota() {
        let mut requests = ServerQuota::new();
        let now = MonoTime::ZERO;
        allowed(&mut requests, A, 4_000, now);
        assert!(requests.admit_request(B, 4_000, now));
        let most = SYSTEM_REQUESTS_BYTES_MAX / ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX;
        let mut asked = 0;
        for account in 2..200 {
            asked += allowed(&mut requests, AccountId(account), 0, now);
        }
        let each = ACCOUNT_SYSTEM_REQUESTS_BYTES_MAX / SYSTEM_REQUEST_BYTES;
        assert!(asked <= most * each, "all together are bounded");
    }

    #[test]
    fn a_request_larger_than_the_quota_is_allowed_when_the_quota_is_full() {
        let mut requests = ServerQuota::new();
        assert!(requests.admit_request(A, 64 << 20, MonoTime::ZERO));
        assert!(!requests.admit_request(A, 0, MonoTime::ZERO));
    }
}
