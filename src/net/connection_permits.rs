//! Limits the number of HTTP connections. When all permits are taken, the connection that has been
//! idle for longest is evicted to admit a new one. So clients that connect and send no request
//! cannot lock others out.
//!
//! - A connection with a request in progress keeps its permit. If all connections are busy, new
//!   ones wait.
//! - Dropping a permit frees it, however the connection ends.
//!
//! This module does not close connections itself. It only signals them to close.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use trunkline_protocols::wire::websocket::upgrade::REQUEST_BYTES_MAX;

/// Maximum size of a request, excluding its body.
pub const HEAD_BYTES_MAX: usize = REQUEST_BYTES_MAX;
/// Maximum time for which a client may go without reading from its connection.
pub const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A shared pool of connection permits.
#[derive(Clone, Debug)]
pub struct ConnectionPermits(Rc<PoolState>);

#[derive(Debug)]
struct PoolState {
    free_count: Cell<usize>,
    /// The eviction signals of idle connections, in the order in which they became idle.
    idle: RefCell<BTreeMap<u64, Rc<Notify>>>,
    next_idle_id: Cell<u64>,
    /// Whether an evicted connection has yet to close.
    is_evicting: Cell<bool>,
    /// Notified when a permit is freed or a connection becomes idle.
    changed: Notify,
}

impl ConnectionPermits {
    pub fn new(count: usize) -> ConnectionPermits {
        ConnectionPermits(Rc::new(PoolState {
            free_count: Cell::new(count),
            idle: RefCell::default(),
            next_idle_id: Cell::new(0),
            is_evicting: Cell::new(false),
            changed: Notify::new(),
        }))
    }

    /// Acquires a permit. If none is free, evicts the connection that has been idle for longest,
    /// and waits for it to close. If no connection is idle, waits until one is.
    pub async fn acquire(&self) -> Rc<ConnectionPermit> {
        loop {
            let free = self.0.free_count.get();
            if free > 0 {
                self.0.free_count.set(free - 1);
                let permit = Rc::new(ConnectionPermit {
                    pool: self.clone(),
                    evicted: Rc::new(Notify::new()),
                    active_requests: Cell::new(0),
                    idle_id: Cell::new(0),
                });
                permit.mark_idle();
                return permit;
            }

            if !self.0.is_evicting.get() {
                self.evict_oldest();
            }
            // No other task runs between the checks above and this await, so no notification is
            // missed.
            self.0.changed.notified().await;
        }
    }

    fn evict_oldest(&self) {
        let oldest = self.0.idle.borrow_mut().pop_first();
        if let Some((_, evicted)) = oldest {
            evicted.notify_one();
            self.0.is_evicting.set(true);
        }
    }
}

/// The permit of one connection.
#[derive(Debug)]
pub struct ConnectionPermit {
    pool: ConnectionPermits,
    evicted: Rc<Notify>,
    /// The number of requests in progress.
    active_requests: Cell<usize>,
    /// The key of this connection's latest entry in the pool's `idle` map.
    idle_id: Cell<u64>,
}

impl ConnectionPermit {
    /// Completes when the connection is evicted and must close.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Returns an id for the current idle period, or `None` while a request is in progress.
    pub fn idle_period(&self) -> Option<u64> {
        (self.active_requests.get() == 0).then(|| self.idle_id.get())
    }

    /// Marks the connection as busy with a request, until the returned guard is dropped.
    pub fn start_request(self: &Rc<ConnectionPermit>) -> RequestGuard {
        self.active_requests.set(self.active_requests.get() + 1);
        self.remove_from_idle();
        RequestGuard(Rc::clone(self))
    }

    fn mark_idle(&self) {
        let state = &self.pool.0;
        let idle_id = state.next_idle_id.get();
        state.next_idle_id.set(idle_id + 1);
        self.idle_id.set(idle_id);
        let evicted = Rc::clone(&self.evicted);
        state.idle.borrow_mut().insert(idle_id, evicted);
    }

    fn remove_from_idle(&self) {
        let id = self.idle_id.get();
        self.pool.0.idle.borrow_mut().remove(&id);
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.remove_from_idle();
        let state = &self.pool.0;
        state.free_count.set(state.free_count.get() + 1);
        state.is_evicting.set(false);
        state.changed.notify_waiters();
    }
}

/// A guard for a request in progress. While it exists, its connection does not count as idle.
#[derive(Debug)]
pub struct RequestGuard(Rc<ConnectionPermit>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let permit = &self.0;
        permit.active_requests.set(permit.active_requests.get() - 1);
        if permit.active_requests.get() == 0 {
            permit.mark_idle();
            permit.pool.0.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    fn poll<F: Future>(future: Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    fn taken(connection_permits: &ConnectionPermits) -> Rc<ConnectionPermit> {
        poll(pin!(connection_permits.acquire())).expect("there is room")
    }

    fn is_dismissed(permit: &ConnectionPermit) -> bool {
        poll(pin!(permit.evicted())).is_some()
    }

    #[test]
    fn the_longest_idle_connection_closes_for_a_new_one() {
        let connection_permits = ConnectionPermits::new(3);
        let first = taken(&connection_permits);
        let second = taken(&connection_permits);
        let third = taken(&connection_permits);
        // The first connection is idle again, but for a shorter time than the second.
        drop(first.start_request());
        {
            let mut fourth = pin!(connection_permits.acquire());
            assert!(poll(fourth.as_mut()).is_none(), "all permits are taken");
            assert!(is_dismissed(&second));
            drop(second);
            assert!(poll(fourth.as_mut()).is_some());
        }
        assert!(!is_dismissed(&first) && !is_dismissed(&third));
        let _fifth = taken(&connection_permits);
        assert!(!is_dismissed(&first), "the fourth has freed its permit");
    }

    #[test]
    fn a_connection_keeps_its_permit_during_an_answer() {
        let connection_permits = ConnectionPermits::new(2);
        let one = taken(&connection_permits);
        let other = taken(&connection_permits);
        let active_requests = one.start_request();
        let again = one.start_request();
        let others = other.start_request();
        let mut late = pin!(connection_permits.acquire());
        assert!(poll(late.as_mut()).is_none());
        drop(active_requests);
        assert!(poll(late.as_mut()).is_none());
        assert!(!is_dismissed(&one), "there is another question");
        drop(again);
        assert!(poll(late.as_mut()).is_none());
        assert!(is_dismissed(&one) && !is_dismissed(&other));
        drop(one);
        assert!(poll(late.as_mut()).is_some());
        drop(others);
    }

    #[test]
    fn a_cancelled_wait_takes_no_permit() {
        let connection_permits = ConnectionPermits::new(1);
        let permit = taken(&connection_permits);
        let active_requests = permit.start_request();
        assert!(poll(pin!(connection_permits.acquire())).is_none());
        drop(active_requests);
        drop(permit);
        let _permit = taken(&connection_permits);
        assert!(
            poll(pin!(connection_permits.acquire())).is_none(),
            "there is one permit"
        );
    }
}
