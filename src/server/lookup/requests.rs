//! Requests from the server to services that its clients provide.
//!
//! The server opens one internal connection in each account in which it sends requests, and closes
//! it when idle. Imports, mappings and queue groups therefore apply as for any other request.
//!
//! Invariants
//! - Each account has its own limits, and accounts share the thread fairly.
//! - Only a client that has received a request knows its reply subject.

use futures_lite::future::or;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{spawn_local, yield_now};
use tokio::time::timeout;
use trunkline_base::ids::AccountId;
use trunkline_base::secrets::Secrets;
use trunkline_net::conversation::{ClientEvent, LocalClient};
use trunkline_runtime::doorbell::Doorbells;

/// Maximum number of pending requests per account. Each takes about as much memory as the `CONNECT`
/// of the client that it is for.
const MAX_PENDING: usize = 4096;
/// Capacity of an account's queue of requests that are ready to be written.
const WRITE_QUEUE_CAPACITY: usize = 16;
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECTION_LOST: &str = "The server has no connection for its request";

/// The connections of all accounts.
pub(super) struct Requesters {
    doorbells: Doorbells,
    /// The prefix of all reply subjects.
    prefix: &'static str,
    secrets: RefCell<Secrets>,
    by_account: RefCell<BTreeMap<AccountId, Rc<Requester>>>,
}

/// The connection of one account.
struct Requester {
    /// The prefix of this connection's reply subjects.
    inbox: String,
    outgoing: mpsc::Sender<Outgoing>,
    /// The pending requests, by reply subject.
    pending: RefCell<BTreeMap<String, mpsc::Sender<Vec<u8>>>>,
    turn_permit: Semaphore,
}

struct Outgoing {
    subject: String,
    reply: String,
    headers: Vec<u8>,
    body: Vec<u8>,
}

/// A pending request, which is cancelled on drop.
pub(super) struct Request {
    requester: Rc<Requester>,
    reply: String,
    responses: mpsc::Receiver<Vec<u8>>,
}

impl Requesters {
    pub(super) fn new(doorbells: Doorbells, prefix: &'static str, secrets: Secrets) -> Requesters {
        Requesters {
            doorbells,
            prefix,
            secrets: RefCell::new(secrets),
            by_account: RefCell::default(),
        }
    }

    /// Registers a request that can buffer `capacity` unread responses.
    ///
    /// # Errors
    /// If the account has too many pending requests.
    pub(super) fn start(&self, account: AccountId, capacity: usize) -> Result<Request, String> {
        let existing = self.by_account.borrow().get(&account).cloned();
        let existing = existing.filter(|existing| !existing.outgoing.is_closed());
        let requester = existing.unwrap_or_else(|| self.connect(account));
        if requester.pending.borrow().len() >= MAX_PENDING {
            return Err(format!(
                "{MAX_PENDING} server requests are already waiting for this service"
            ));
        }

        let name = self.secrets.borrow_mut().next_name();
        let reply = format!("{}.{name}", requester.inbox);
        let (sender, responses) = mpsc::channel(capacity);
        requester.pending.borrow_mut().insert(reply.clone(), sender);
        Ok(Request {
            requester,
            reply,
            responses,
        })
    }

    fn connect(&self, account: AccountId) -> Rc<Requester> {
        let (outgoing, to_write) = mpsc::channel(WRITE_QUEUE_CAPACITY);
        let requester = Rc::new(Requester {
            inbox: format!("{}.{}", self.prefix, self.secrets.borrow_mut().next_name()),
            outgoing,
            pending: RefCell::default(),
            turn_permit: Semaphore::new(1),
        });
        self.by_account
            .borrow_mut()
            .insert(account, Rc::clone(&requester));

        let task_requester = Rc::clone(&requester);
        let doorbells = self.doorbells.clone();
        spawn_local(async move {
            // Errors are ignored: the pending requests report the loss, and the next request
            // reconnects.
            let _ = task_requester.serve(&doorbells, account, to_write).await;
            task_requester.pending.borrow_mut().clear();
        });
        requester
    }
}

impl Requester {
    async fn serve(
        &self,
        doorbells: &Doorbells,
        account: AccountId,
        mut to_write: mpsc::Receiver<Outgoing>,
    ) -> io::Result<()> {
        enum Event {
            Write(Option<Outgoing>),
            ClientEvent(io::Result<ClientEvent>),
        }

        let mut client = LocalClient::internal(doorbells, account).await?;
        client.subscribe(&[format!("{}.*", self.inbox)]).await?;

        loop {
            let write = async { Event::Write(to_write.recv().await) };
            let event = async { Event::ClientEvent(client.next_event().await) };
            match timeout(IDLE_TIMEOUT, or(write, event)).await {
                Ok(Event::Write(Some(outgoing))) => {
                    client.queue_request(
                        &outgoing.subject,
                        &outgoing.reply,
                        &outgoing.headers,
                        &outgoing.body,
                    );
                    client.flush().await?;
                }
                Ok(Event::ClientEvent(event)) => {
                    if let ClientEvent::Message(message) = event?
                        && let Some(request) = self.pending.borrow().get(&message.subject)
                    {
                        // A response is dropped if the request's buffer is full.
                        let _ = request.try_send(message.body);
                    }
                    yield_now().await;
                }
                // Stay connected while requests are pending, even if the connection is idle.
                Err(_) if !self.pending.borrow().is_empty() => {}
                Ok(Event::Write(None)) | Err(_) => return Ok(()),
            }
        }
    }
}

impl Request {
    /// Waits for the account's earlier requests, and then yields, so that other accounts get to
    /// run. Call this before CPU-heavy work, so that accounts share the thread fairly.
    pub(super) async fn take_turn(&self) {
        let _turn = self.requester.turn_permit.acquire().await;
        yield_now().await;
    }

    pub(super) async fn send(
        &self,
        subject: &str,
        headers: Vec<u8>,
        body: Vec<u8>,
    ) -> Result<(), &'static str> {
        let outgoing = Outgoing {
            subject: subject.to_owned(),
            reply: self.reply.clone(),
            headers,
            body,
        };
        self.requester
            .outgoing
            .send(outgoing)
            .await
            .map_err(|_| CONNECTION_LOST)
    }

    /// The body of the next response.
    pub(super) async fn response(&mut self) -> Result<Vec<u8>, &'static str> {
        self.responses.recv().await.ok_or(CONNECTION_LOST)
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.requester.pending.borrow_mut().remove(&self.reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_has_a_limit_of_its_own() {
        let tasks = tokio::task::LocalSet::new();
        let _entered = tasks.enter();
        let (doorbells, _mailboxes) = Doorbells::new(1).expect("descriptors");
        let requesters = Requesters::new(doorbells, "_INBOX", Secrets::from_seed(1));
        let start = |account| requesters.start(AccountId(account), 1);
        let mut pending: Vec<Request> = (0..MAX_PENDING).map(|_| start(2).expect("room")).collect();
        assert!(start(2).is_err() && start(3).is_ok());
        pending.pop();
        assert!(start(2).is_ok());
    }
}
