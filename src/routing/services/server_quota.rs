//! Rate limits on accounts' requests to the server's own services. *Off the hot path.*
//!
//! One connection serves all these requests. The quota reserves capacity on that connection for the
//! system account's requests, however busy the machine is.
//!
//! Invariants
//! - There is a quota for each account, and one for all accounts together. Both are byte rates with
//!   a burst of one second.
//! - The requester's own shard immediately rejects a request that exceeds the quota.

use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{
    SYSTEM_REQUEST_BYTES, SYSTEM_REQUESTS_BYTES_MAX, SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX,
};

/// The remaining quotas of one shard's clients.
#[derive(Debug)]
pub(super) struct ServerQuota {
    /// Indexed by account, up to the highest one that has made a request.
    of_accounts: Vec<Allowance>,
    of_all: Allowance,
}

/// A token bucket of bytes, which refills completely in one second.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    left: u64,
    at: Now,
}

impl ServerQuota {
    pub(super) fn new() -> ServerQuota {
        ServerQuota {
            of_accounts: Vec::new(),
            of_all: Allowance::full(SYSTEM_REQUESTS_BYTES_MAX),
        }
    }

    /// Whether an account may make a request of `bytes` now. Deducts the bytes if so.
    pub(super) fn admit_request(&mut self, account: AccountId, bytes: usize, now: Now) -> bool {
        let index = account.index();
        if self.of_accounts.len() <= index {
            let full = Allowance::full(SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX);
            self.of_accounts.resize(index + 1, full);
        }
        let of_account = &mut self.of_accounts[index];
        of_account.refill(SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX, now);
        self.of_all.refill(SYSTEM_REQUESTS_BYTES_MAX, now);
        // A request larger than the whole quota is allowed when the bucket is full.
        let bytes = (bytes as u64 + SYSTEM_REQUEST_BYTES).min(SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX);
        if of_account.left < bytes || self.of_all.left < bytes {
            return false;
        }
        of_account.left -= bytes;
        self.of_all.left -= bytes;
        true
    }

    /// Deducts more bytes for the request that was just admitted, saturating at zero.
    pub(super) fn take_more(&mut self, account: AccountId, bytes: usize) {
        let of_account = self.of_accounts.get_mut(account.index());
        for allowance in of_account.into_iter().chain([&mut self.of_all]) {
            allowance.left = allowance.left.saturating_sub(bytes as u64);
        }
    }
}

impl Allowance {
    fn full(bytes_max: u64) -> Allowance {
        Allowance {
            left: bytes_max,
            at: Now::ZERO,
        }
    }

    /// `bytes_max` is both the bucket's capacity and its refill rate per second.
    fn refill(&mut self, bytes_max: u64, now: Now) {
        let micros = u64::try_from(now.since(self.at).as_micros()).unwrap_or(u64::MAX);
        let earned = bytes_max.saturating_mul(micros) / 1_000_000;
        // If less than one byte was earned, keep `at` so that the elapsed time accumulates.
        if earned > 0 {
            self.left = self.left.saturating_add(earned).min(bytes_max);
            self.at = now;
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
    fn allowed(requests: &mut ServerQuota, account: AccountId, bytes: usize, now: Now) -> u64 {
        (0..1_000_000)
            .take_while(|_| requests.admit_request(account, bytes, now))
            .count() as u64
    }

    #[test]
    fn an_account_has_a_burst_and_a_rate() {
        let mut requests = ServerQuota::new();
        let start = Now::ZERO.after(Duration::from_secs(5));
        let most = SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX / SYSTEM_REQUEST_BYTES;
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
        assert!(requests.admit_request(A, 0, Now::ZERO));
        requests.take_more(A, 2 << 20);
        assert_eq!(allowed(&mut requests, A, 0, Now::ZERO), 0);
        assert!(requests.admit_request(B, 0, Now::ZERO));
    }

    #[test]
    fn each_account_has_its_own_quota() {
        let mut requests = ServerQuota::new();
        let now = Now::ZERO;
        allowed(&mut requests, A, 4_000, now);
        assert!(requests.admit_request(B, 4_000, now));
        let most = SYSTEM_REQUESTS_BYTES_MAX / SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX;
        let mut asked = 0;
        for account in 2..200 {
            asked += allowed(&mut requests, AccountId(account), 0, now);
        }
        let each = SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX / SYSTEM_REQUEST_BYTES;
        assert!(asked <= most * each, "all together are bounded");
    }

    #[test]
    fn a_request_larger_than_the_quota_is_allowed_when_the_quota_is_full() {
        let mut requests = ServerQuota::new();
        assert!(requests.admit_request(A, 64 << 20, Now::ZERO));
        assert!(!requests.admit_request(A, 0, Now::ZERO));
    }
}
