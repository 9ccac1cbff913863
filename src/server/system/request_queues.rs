//! Request queues, with a separate one for the system account, whose users are called operators
//! here.
//!
//! Invariants
//! - A request from the system account waits only for other requests from that account.
//! - Every other account has its own queue, and the queues are served round-robin. An account with
//!   many requests therefore delays only itself.
//! - Every queue is bounded in bytes. A request that finds its queue full is returned to the
//!   caller, which rejects it.

use super::catalogue::Service;
use trunkline_base::fair_queue::{FairQueue, Queued};
use trunkline_base::subject::is_imported_reply;
use trunkline_jetstream::admission::{OPERATOR_QUEUE, TENANT_QUEUE};
use trunkline_net::conversation::ReceivedMessage;

/// The overhead accounted per request, in addition to its own bytes.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// A request, and the service that it is for.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) service: Service,
    pub(super) message: ReceivedMessage,
}

#[derive(Debug, Default)]
pub(super) struct RequestQueues {
    operators: FairQueue<QueuedRequest>,
    accounts: FairQueue<QueuedRequest>,
}

#[derive(Debug)]
struct QueuedRequest {
    request: Request,
    is_operator: bool,
}

impl Queued for QueuedRequest {
    fn account(&self) -> &str {
        if self.is_operator {
            return "";
        }
        account_from_subject(&self.request.message.subject)
    }

    fn bytes(&self) -> usize {
        accounted_bytes(&self.request)
    }
}

impl RequestQueues {
    /// Queues a request. `system_account` is the name of the system account.
    ///
    /// # Errors
    /// Returns the request when its queue is full.
    pub(super) fn add(&mut self, request: Request, system_account: &str) -> Result<(), Request> {
        // A request with an imported reply subject comes from another account.
        let message = &request.message;
        let is_imported = is_imported_reply(message.reply.as_bytes());
        let queued = QueuedRequest {
            is_operator: !is_imported || account_from_subject(&message.subject) == system_account,
            request,
        };

        let pushed = if queued.is_operator {
            self.operators.push(queued, OPERATOR_QUEUE)
        } else {
            self.accounts.push(queued, TENANT_QUEUE)
        };
        pushed.map_err(|rejected| rejected.request)
    }

    /// Pops the next request, giving the system account priority.
    pub(super) fn pop(&mut self) -> Option<Request> {
        self.pop_operator().or_else(|| self.pop_account())
    }

    /// Pops the system account's oldest request.
    pub(super) fn pop_operator(&mut self) -> Option<Request> {
        Some(self.operators.pop()?.request)
    }

    /// Pops the oldest request of the next account in round-robin order.
    pub(super) fn pop_account(&mut self) -> Option<Request> {
        Some(self.accounts.pop()?.request)
    }
}

fn accounted_bytes(request: &Request) -> usize {
    let message = &request.message;
    let subject_bytes = message.subject.len() + message.reply.len();
    REQUEST_OVERHEAD_BYTES + subject_bytes + message.headers.len() + message.body.len()
}

/// Extracts the account name from `$SYS.REQ.ACCOUNT.<name>.…` or `$SYS.REQ.USER.<name>.…`. The
/// broker inserts the name into requests that pass through an import. All other requests share a
/// queue.
fn account_from_subject(subject: &str) -> &str {
    subject.split('.').nth(3).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(account: &str, reply: &str, body: usize) -> Request {
        let message = ReceivedMessage {
            subject: format!("$SYS.REQ.USER.{account}.INFO"),
            reply: reply.to_owned(),
            body: vec![b'x'; body],
            ..ReceivedMessage::default()
        };
        let service = Service::UserInfo;
        Request { service, message }
    }

    fn imported(account: &str) -> Request {
        request(account, "_R_.1", 0)
    }

    fn subject(request: Option<Request>) -> String {
        request.expect("a request").message.subject
    }

    #[test]
    fn a_full_queue_does_not_affect_others() {
        let mut queued = RequestQueues::default();
        let each = accounted_bytes(&imported("A"));
        for _ in 0..TENANT_QUEUE.per_account / each {
            queued.add(imported("A"), "SYS").expect("there is room");
        }
        assert!(queued.add(imported("A"), "SYS").is_err(), "one more");
        queued
            .add(imported("B"), "SYS")
            .expect("B has its own queue");
        let of_operator = request("A", "_INBOX.1", 0);
        queued
            .add(of_operator, "SYS")
            .expect("operators have theirs");
        assert_eq!(subject(queued.pop_operator()), "$SYS.REQ.USER.A.INFO");
        assert!(queued.pop_operator().is_none());
        let of_system = imported("SYS");
        queued.add(of_system, "SYS").expect("they have theirs");
        assert!(queued.pop_operator().is_some(), "SYS asks itself");
        queued.pop_account().expect("A");
        queued
            .add(imported("A"), "SYS")
            .expect("there is room again");
    }

    #[test]
    fn all_accounts_together_are_limited() {
        let mut queued = RequestQueues::default();
        let size = 100 << 10;
        for number in 0..200 {
            let account = format!("A{number}");
            while queued.add(request(&account, "_R_.1", size), "SYS").is_ok() {}
        }
        let taken = queued.accounts.bytes();
        assert!((TENANT_QUEUE.total - 3 * size..=TENANT_QUEUE.total).contains(&taken));
    }

    #[test]
    fn operators_are_limited() {
        let mut queued = RequestQueues::default();
        let size = 1 << 20;
        let added = (0..100).take_while(|_| queued.add(request("A", "x", size), "SYS").is_ok());
        assert_eq!(added.count(), OPERATOR_QUEUE.per_account / (size + 1));
    }
}
