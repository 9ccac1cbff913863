//! Runs the `async` functions of a run on one thread, in an order that only the seed decides.

use super::rules::Checked;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Wake, Waker};

pub(super) type Task = Pin<Box<dyn Future<Output = Checked>>>;

pub(super) struct Tasks {
    /// `None` once a task has ended.
    all: Vec<Option<(Task, Waker)>>,
    wakes: Sender<usize>,
    /// The places of the tasks that can go on, in the order in which they were woken.
    woken: Receiver<usize>,
}

struct Place(usize, Sender<usize>);

impl Wake for Place {
    fn wake(self: Arc<Place>) {
        // The run may be over.
        let _ = self.1.send(self.0);
    }
}

impl Tasks {
    pub(super) fn new() -> Tasks {
        let (wakes, woken) = channel();
        Tasks {
            all: Vec::new(),
            wakes,
            woken,
        }
    }

    pub(super) fn add(&mut self, task: Task) {
        let waker = Waker::from(Arc::new(Place(self.all.len(), self.wakes.clone())));
        waker.wake_by_ref();
        self.all.push(Some((task, waker)));
    }

    /// Lets the next task go on, and returns its result if it ends. `None` if all wait.
    pub(super) fn run_next(&mut self) -> Option<Checked> {
        let place = self.woken.try_recv().ok()?;
        let Some((task, waker)) = &mut self.all[place] else {
            return Some(Ok(()));
        };
        match task.as_mut().poll(&mut Context::from_waker(waker)) {
            Poll::Pending => Some(Ok(())),
            Poll::Ready(result) => {
                self.all[place] = None;
                Some(result)
            }
        }
    }
}

/// A queue for which one task waits.
pub(super) struct Inbox<T>(Rc<RefCell<Queue<T>>>);

struct Queue<T> {
    items: VecDeque<T>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl<T> Inbox<T> {
    pub(super) fn put(&self, item: T) {
        let mut queue = self.0.borrow_mut();
        queue.items.push_back(item);
        queue.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Nothing more will come.
    pub(super) fn close(&self) {
        let mut queue = self.0.borrow_mut();
        queue.is_closed = true;
        queue.waker.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<Option<T>> {
        let mut queue = self.0.borrow_mut();
        if queue.items.is_empty() && !queue.is_closed {
            queue.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(queue.items.pop_front())
    }

    /// `None` if it is closed.
    pub(super) async fn next(&self) -> Option<T> {
        std::future::poll_fn(|context| self.poll(context)).await
    }
}

impl<T> Default for Inbox<T> {
    fn default() -> Inbox<T> {
        Inbox(Rc::new(RefCell::new(Queue {
            items: VecDeque::new(),
            waker: None,
            is_closed: false,
        })))
    }
}

impl<T> Clone for Inbox<T> {
    fn clone(&self) -> Inbox<T> {
        Inbox(Rc::clone(&self.0))
    }
}

impl<T> fmt::Debug for Inbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Inbox")
    }
}
