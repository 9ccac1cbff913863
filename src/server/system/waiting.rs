//! Queues for requests, with a separate one for the system account.
//!
//! Invariants
//! - A request from the system account waits only for other requests from that account.
//! - Every other account has a queue of its own, and the queues are served in turn. So an account
//!   with many requests delays only itself.
//! - Every queue is limited in bytes. A request that finds its queue full is returned to the
//!   caller, which refuses it.

use super::catalogue::Service;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use trunkline_base::subject::is_imported_reply;
use trunkline_net::conversation::ReceivedMessage;

/// Bytes of waiting requests from the system account: more than 100,000 small ones.
const OPERATOR_BYTES_MAX: usize = 32 << 20;
/// The same for each other account.
const ACCOUNT_BYTES_MAX: usize = 256 << 10;
/// The same for all other accounts together.
const ACCOUNTS_BYTES_MAX: usize = 16 << 20;
/// Bytes that a request counts in addition to its own.
const REQUEST_BYTES: usize = 256;

/// A request, and the service that it is for.
pub(super) type Request = (Service, ReceivedMessage);

/// All queues.
#[derive(Debug, Default)]
pub(super) struct RequestQueues {
    operators: Queue,
    /// By the name of the account in the subject. None is empty.
    accounts: BTreeMap<Box<str>, Queue>,
    accounts_bytes: usize,
    served_last: Box<str>,
}

#[derive(Debug, Default)]
struct Queue {
    requests: VecDeque<Request>,
    bytes: usize,
}

impl RequestQueues {
    /// Queues a request. `system` is the name of the system account.
    ///
    /// # Errors
    /// Returns the request when its queue is full.
    pub(super) fn add(&mut self, request: Request, system: &str) -> Result<(), Request> {
        let weight = weight(&request);
        // Such a request comes from another account.
        let is_imported = is_imported_reply(request.1.reply.as_bytes());
        if !is_imported || account_of(&request.1.subject) == system {
            return self.operators.add(request, OPERATOR_BYTES_MAX);
        }
        let free = ACCOUNTS_BYTES_MAX.saturating_sub(self.accounts_bytes);
        if weight > free {
            return Err(request);
        }
        // Many accounts together cannot use up all the room: something is left for another one.
        let bytes_max = ACCOUNT_BYTES_MAX.min(free);
        let account = account_of(&request.1.subject);
        match self.accounts.get_mut(account) {
            Some(queue) => queue.add(request, bytes_max)?,
            None => {
                let (account, mut queue) = (account.into(), Queue::default());
                queue.add(request, bytes_max)?;
                self.accounts.insert(account, queue);
            }
        }
        self.accounts_bytes += weight;
        Ok(())
    }

    /// The oldest request of the system account.
    pub(super) fn next_of_operators(&mut self) -> Option<Request> {
        self.operators.next()
    }

    /// The oldest request of the account that is next in turn.
    pub(super) fn next_of_accounts(&mut self) -> Option<Request> {
        let after = (Bound::Excluded(&*self.served_last), Bound::Unbounded);
        let next = self.accounts.range_mut::<str, _>(after).next();
        let next = next.map(|(account, queue)| (account.clone(), queue));
        let (account, queue) = match next {
            Some(next) => next,
            None => {
                let (account, queue) = self.accounts.iter_mut().next()?;
                (account.clone(), queue)
            }
        };
        let request = queue.next()?;
        self.accounts_bytes -= weight(&request);
        if queue.requests.is_empty() {
            self.accounts.remove(&account);
        }
        self.served_last = account;
        Some(request)
    }
}

impl Queue {
    fn add(&mut self, request: Request, bytes_max: usize) -> Result<(), Request> {
        let weight = weight(&request);
        // A request that is larger than the limit may wait alone.
        if self.bytes > 0 && self.bytes + weight > bytes_max {
            return Err(request);
        }
        self.bytes += weight;
        self.requests.push_back(request);
        Ok(())
    }

    fn next(&mut self) -> Option<Request> {
        let request = self.requests.pop_front()?;
        self.bytes -= weight(&request);
        if self.requests.is_empty() {
            self.requests = VecDeque::new();
        }
        Some(request)
    }
}

fn weight((_, message): &Request) -> usize {
    let bytes = [
        message.subject.len(),
        message.reply.len(),
        message.headers.len(),
        message.body.len(),
    ];
    REQUEST_BYTES + bytes.iter().sum::<usize>()
}

/// The name of the account in `$SYS.REQ.ACCOUNT.<name>.…` and `$SYS.REQ.USER.<name>.…`. The broker
/// writes it there for requests through an import. All other requests share a queue.
fn account_of(subject: &str) -> &str {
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
        (Service::UserInfo, message)
    }

    fn imported(account: &str) -> Request {
        request(account, "_R_.1", 0)
    }

    fn subject(request: Option<Request>) -> String {
        request.expect("a request").1.subject
    }

    #[test]
    fn accounts_are_served_in_turn() {
        let mut waiting = RequestQueues::default();
        for account in ["A", "A", "A", "B", "C", "C"] {
            waiting
                .add(imported(account), "SYS")
                .expect("there is room");
        }
        let served: Vec<String> = std::iter::from_fn(|| waiting.next_of_accounts())
            .map(|request| account_of(&request.1.subject).to_owned())
            .collect();
        assert_eq!(served, ["A", "B", "C", "A", "C", "A"]);
        assert_eq!(waiting.accounts_bytes, 0);
        assert!(waiting.accounts.is_empty());
    }

    #[test]
    fn a_full_queue_does_not_affect_others() {
        let mut waiting = RequestQueues::default();
        let each = weight(&imported("A"));
        for _ in 0..ACCOUNT_BYTES_MAX / each {
            waiting.add(imported("A"), "SYS").expect("there is room");
        }
        assert!(waiting.add(imported("A"), "SYS").is_err(), "one more");
        waiting
            .add(imported("B"), "SYS")
            .expect("B has its own queue");
        let of_operator = request("A", "_INBOX.1", 0);
        waiting
            .add(of_operator, "SYS")
            .expect("operators have theirs");
        assert_eq!(subject(waiting.next_of_operators()), "$SYS.REQ.USER.A.INFO");
        assert!(waiting.next_of_operators().is_none());
        let of_system = imported("SYS");
        waiting.add(of_system, "SYS").expect("they have theirs");
        assert!(waiting.next_of_operators().is_some(), "SYS asks itself");
        waiting.next_of_accounts().expect("A");
        waiting
            .add(imported("A"), "SYS")
            .expect("there is room again");
    }

    #[test]
    fn all_accounts_together_are_limited() {
        let mut waiting = RequestQueues::default();
        let size = 100 << 10;
        for number in 0..200 {
            let account = format!("A{number}");
            while waiting.add(request(&account, "_R_.1", size), "SYS").is_ok() {}
        }
        let taken = waiting.accounts_bytes;
        assert!((ACCOUNTS_BYTES_MAX - 2 * size..=ACCOUNTS_BYTES_MAX).contains(&taken));
    }

    #[test]
    fn operators_are_limited() {
        let mut waiting = RequestQueues::default();
        let size = 1 << 20;
        let added = (0..100).take_while(|_| waiting.add(request("A", "x", size), "SYS").is_ok());
        assert_eq!(added.count(), OPERATOR_BYTES_MAX / (size + 1));
    }
}
