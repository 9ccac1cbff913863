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
const WAITING_MAX: usize = 4096;
/// Capacity of an account's queue of requests that are ready to be written.
const UNWRITTEN_MAX: usize = 16;
const IDLE_MAX: Duration = Duration::from_secs(2);
const LOST: &str = "The server has no connection for its request";

/// The connections of all accounts.
pub(super) struct Requesters {
    bells: Doorbells,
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
    waiting: RefCell<BTreeMap<String, mpsc::Sender<Vec<u8>>>>,
    turn: Semaphore,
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
    pub(super) fn new(bells: Doorbells, prefix: &'static str, secrets: Secrets) -> Requesters {
        Requesters {
            bells,
            prefix,
            secrets: RefCell::new(secrets),
            by_account: RefCell::default(),
        }
    }

    /// Registers a request that can buffer `capacity` unread responses.
    ///
    /// # Errors
    /// If the account has too many pending requests.
    pub(super) fn begin(&self, account: AccountId, room: usize) -> Result<Request, String> {
        let known = self.by_account.borrow().get(&account).cloned();
        let known = known.filter(|known| !known.outgoing.is_closed());
        let requester = known.unwrap_or_else(|| self.connect(account));
        if requester.waiting.borrow().len() >= WAITING_MAX {
            return Err(format!(
                "{WAITING_MAX} server requests are already waiting for this service"
            ));
        }
        let reply = format!("{}.{}", requester.inbox, self.secrets.borrow_mut().name());
        let (sender, responses) = mpsc::channel(room);
        requester.waiting.borrow_mut().insert(reply.clone(), sender);
        Ok(Request {
            requester,
            reply,
            responses,
        })
    }

    fn connect(&self, account: AccountId) -> Rc<Requester> {
        let (outgoing, to_write) = mpsc::channel(UNWRITTEN_MAX);
        let requester = Rc::new(Requester {
            inbox: format!("{}.{}", self.prefix, self.secrets.borrow_mut().name()),
            outgoing,
            waiting: RefCell::default(),
            turn: Semaphore::new(1),
        });
        self.by_account
            .borrow_mut()
            .insert(account, Rc::clone(&requester));
        let served = Rc::clone(&requester);
        let bells = self.bells.clone();
        spawn_local(async move {
            // Errors are ignored: the pending requests report the loss, and the next request
            // reconnects.
            let _ = served.serve(&bells, account, to_write).await;
            served.waiting.borrow_mut().clear();
        });
        requester
    }
}

impl Requester {
    async fn serve(
        &self,
        bells: &Doorbells,
        account: AccountId,
        mut to_write: mpsc::Receiver<Outgoing>,
    ) -> io::Result<()> {
        enum Event {
            Write(Option<Outgoing>),
            ClientEvent(io::Result<ClientEvent>),
        }
        let mut conversation = LocalClient::internal(bells, account).await?;
        conversation
            .subscribe(&[format!("{}.*", self.inbox)])
            .await?;
        loop {
            let write = async { Event::Write(to_write.recv().await) };
            let heard = async { Event::ClientEvent(conversation.hear().await) };
            match timeout(IDLE_MAX, or(write, heard)).await {
                Ok(Event::Write(Some(one))) => {
                    conversation.queue_request(&one.subject, &one.reply, &one.headers, &one.body);
                    conversation.flush().await?;
                }
                Ok(Event::ClientEvent(heard)) => {
                    if let ClientEvent::Message(message) = heard?
                        && let Some(request) = self.waiting.borrow().get(&message.subject)
                    {
                        // A response is dropped if the request's buffer is full.
                        let _ = request.try_send(message.body);
                    }
                    yield_now().await;
                }
                // Stay connected while requests are pending, even if the connection is idle.
                Err(_) if !self.waiting.borrow().is_empty() => {}
                Ok(Event::Write(None)) | Err(_) => return Ok(()),
            }
        }
    }
}

impl Request {
    /// Waits for the account's earlier requests, and then yields, so that other accounts get to
    /// run. Call this before CPU-heavy work, so that accounts share the thread fairly.
    pub(super) async fn take_turn(&self) {
        let _turn = self.requester.turn.acquire().await;
        yield_now().await;
    }

    pub(super) async fn send(
        &self,
        subject: &str,
        headers: Vec<u8>,
        body: Vec<u8>,
    ) -> Result<(), &'static str> {
        let subject = subject.to_owned();
        let reply = self.reply.clone();
        let outgoing = Outgoing {
            subject,
            reply,
            headers,
            body,
        };
        self.requester
            .outgoing
            .send(outgoing)
            .await
            .map_err(|_| LOST)
    }

    /// The body of the next response.
    pub(super) async fn response(&mut self) -> Result<Vec<u8>, &'static str> {
        self.responses.recv().await.ok_or(LOST)
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.requester.waiting.borrow_mut().remove(&self.reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_has_a_limit_of_its_own() {
        let tasks = tokio::task::LocalSet::new();
        let _entered = tasks.enter();
        let (bells, _mailboxes) = Doorbells::new(1).expect("descriptors");
        let requesters = Requesters::new(bells, "_INBOX", Secrets::from_seed(1));
        let begin = |account| requesters.begin(AccountId(account), 1);
        let mut waiting: Vec<Request> = (0..WAITING_MAX).map(|_| begin(2).expect("room")).collect();
        assert!(begin(2).is_err() && begin(3).is_ok());
        waiting.pop();
        assert!(begin(2).is_ok());
    }
}
