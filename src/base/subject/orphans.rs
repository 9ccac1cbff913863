//! System account subjects on which a stream's former leader receives *orphaned requests*: requests
//! that were in flight to it when its subscriptions ended.

use super::REPLICATION_PREFIX;
use crate::fnv::fnv_1a_64;

/// Nothing is published here. Orphaned requests are detected only while this subject has a
/// subscriber.
pub const LISTENER_SUBJECT: &str = "$NRG.TL.late";

/// The prefix for an orphaned request's subject. `None` stands for the system account.
pub fn prefix(account: Option<&str>) -> String {
    match account {
        Some(name) => format!("{LISTENER_SUBJECT}.{:x}.", fnv_1a_64(name.as_bytes())),
        None => format!("{LISTENER_SUBJECT}.sys."),
    }
}

/// The subject that an orphaned request was sent to.
pub fn original_subject(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(LISTENER_SUBJECT.as_bytes())?;
    // `rest` is `.ACCOUNT.SUBJECT`, so skip the empty first part and the account.
    rest.splitn(3, |byte| *byte == b'.').nth(2)
}

/// Whether a system account subject addresses a stream's leader. Such a request carries the
/// client's reply subject in its payload.
pub fn is_for_leader(subject: &[u8]) -> bool {
    let rest = subject.strip_prefix(REPLICATION_PREFIX.as_bytes());
    // The second token after the prefix must be `leader`.
    rest.and_then(|rest| rest.split(|byte| *byte == b'.').nth(1)) == Some(b"leader")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_orphan_keeps_its_subject_and_is_for_no_leader() {
        let request = "$NRG.TL.1f.leader.2e.S";
        assert!(is_for_leader(request.as_bytes()));
        for account in [None, Some("A")] {
            let orphan = prefix(account) + request;
            assert_eq!(
                original_subject(orphan.as_bytes()),
                Some(request.as_bytes())
            );
            assert!(!is_for_leader(orphan.as_bytes()));
        }
    }
}
