//! A shard's io_uring: multishot accepts and receives, sends, and WAL writes. *Hot path.*
//!
//! The ring is set up for a single thread (`SINGLE_ISSUER | DEFER_TASKRUN | COOP_TASKRUN`), so the
//! kernel runs completion work only when this thread enters it. An idle thread sleeps in the ring,
//! which also polls the shard's doorbell (its wakeup eventfd).
//!
//! The server keeps running if the kernel has no memory for more I/O.
//!
//! Invariants
//! - Submissions reach the kernel in order, however many there are. Those that the kernel rejects
//!   for lack of memory are resubmitted.
//! - A descriptor that a queued submission refers to stays open until the kernel has consumed the
//!   submission ([`Ring::close`]). Otherwise its number could have been reused for another file by
//!   then.
//!
//! Why `unsafe`: submissions refer to memory and descriptors that the kernel uses later. In return,
//! an unbatched round trip costs 2 system calls, compared with 10 through glommio's sockets.
#![allow(unsafe_code)]

mod completions;

use super::Event;
use super::buffers::Buffers;
use completions::{RingOperation, to_event, user_data};
use io_uring::squeue::{Entry, Flags};
use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, opcode};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_protocols::wire::listener::ListenerId;
use trunkline_wal::BatchWrite;

const SQ_ENTRIES: u32 = 1024;
const CQ_ENTRIES: u32 = 16 * 1024;
/// Maximum number of completions reaped per turn.
const MAX_REAPED: usize = 1024;
/// How long an idle shard waits before resubmitting after the kernel ran out of memory.
const SUBMIT_RETRY_DELAY: Duration = Duration::from_millis(1);
/// `IORING_ENTER_GETEVENTS`: run deferred work.
const GET_EVENTS: u32 = 1;

pub(crate) struct Ring {
    uring: IoUring,
    /// Flags for entering the kernel to sleep.
    sleep_flags: EnterFlags,
    /// Whether the kernel's flag for deferred work is set although there is no work. The kernel
    /// queues work before it sets the flag. If this thread takes the work in between, the flag
    /// stays set until there is work again.
    is_taskrun_flag_stale: bool,
    /// Submissions that did not fit into the submission queue, in order.
    overflow: VecDeque<Entry>,
    /// The error with which the kernel rejected the last submission attempt, if it did.
    rejection: Option<Errno>,
    /// A deferred error, which the next turn returns.
    failure: Option<io::Error>,
    /// Descriptors to be closed once nothing is queued.
    pending_close: Vec<OwnedFd>,
    /// The number of sends whose completions have not been reaped.
    sends_in_flight: usize,
    /// The batch that the kernel is writing. It is never dropped in flight, because the kernel may
    /// read it even after the ring is closed.
    write_in_flight: Option<ManuallyDrop<BatchWrite>>,
    /// The written batch, from its completion until the event loop takes it with `take_write`.
    completed_write: Option<BatchWrite>,
}

impl Ring {
    /// Creates a ring and its receive buffers. The ring must be dropped before the buffers.
    ///
    /// # Errors
    /// If the kernel rejects either.
    pub(super) fn new() -> io::Result<(Ring, Buffers)> {
        let uring = builder().build(SQ_ENTRIES)?;
        let buffers = Buffers::register(&uring)?;

        let mut sleep_flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        // Since Linux 6.15, a thread can declare that it is not waiting for a disk. Without that,
        // idle shards make the machine look I/O-bound (`iowait`, `/proc/pressure/io`).
        if uring.params().is_feature_no_iowait() {
            sleep_flags |= EnterFlags::NO_IOWAIT;
        }

        let mut ring = Ring {
            uring,
            sleep_flags,
            is_taskrun_flag_stale: false,
            overflow: VecDeque::new(),
            rejection: None,
            failure: None,
            pending_close: Vec::new(),
            sends_in_flight: 0,
            write_in_flight: None,
            completed_write: None,
        };

        // A system call filter may block `io_uring_enter` alone, so test it now.
        ring.enter(0)?;
        Ok((ring, buffers))
    }

    /// Checks that `BYTES` more bytes can be locked. The test unlocks them again immediately,
    /// whereas the kernel releases the memory of a closed ring only after a delay.
    pub(crate) fn check_lockable_memory<const BYTES: usize>(&self) -> io::Result<()> {
        // Use the stack: on the heap, the kernel may charge a whole huge page for it.
        let mut memory = [1u8; BYTES];
        let buffer = libc::iovec {
            iov_base: memory.as_mut_ptr().cast(),
            iov_len: BYTES,
        };
        let submitter = self.uring.submitter();
        // SAFETY: no submission refers to a registered buffer, so the kernel never uses the memory.
        unsafe { submitter.register_buffers(&[buffer]) }?;
        submitter.unregister_buffers()
    }

    /// Whether there is something to reap, without a system call. While
    /// [`Ring::needs_syscall_to_poll`], this misses new work.
    #[inline]
    pub(super) fn has_work(&mut self) -> bool {
        let submissions = self.uring.submission();
        let has_deferred_work =
            submissions.taskrun() && !self.is_taskrun_flag_stale || submissions.cq_overflow();
        drop(submissions);
        has_deferred_work || !self.uring.completion().is_empty()
    }

    /// Whether only a system call can detect new completions. [`Ring::sleep`] makes one.
    pub(super) fn needs_syscall_to_poll(&self) -> bool {
        self.is_taskrun_flag_stale
    }

    /// Whether any submissions have not reached the kernel yet.
    #[inline]
    pub(super) fn has_queued(&mut self) -> bool {
        !self.uring.submission().is_empty() || !self.overflow.is_empty()
    }

    /// The error with which the kernel rejected submissions for lack of memory, if it did. Retrying
    /// at once is pointless.
    #[inline]
    pub(super) fn rejection(&self) -> Option<Errno> {
        self.rejection
    }

    /// Closes a descriptor as soon as no queued submission can refer to it.
    pub(super) fn close(&mut self, descriptor: OwnedFd) {
        if self.has_queued() {
            self.pending_close.push(descriptor);
        }
    }

    /// Starts polling an eventfd. Each write to it produces an event, and its value need not be
    /// read.
    pub(super) fn watch_doorbell(&mut self, doorbell: BorrowedFd<'_>) {
        let interest = libc::POLLIN as u32;
        let entry = opcode::PollAdd::new(Fd(doorbell.as_raw_fd()), interest)
            .multi(true)
            .build();
        self.queue(entry.user_data(user_data(RingOperation::Doorbell, NO_CONNECTION)));
    }

    /// Submits the queue, and sleeps for `max_wait` or until there are `arrivals` completions other
    /// than sends.
    ///
    /// # Errors
    /// If the ring itself fails.
    pub(super) fn linger(&mut self, arrivals: usize, max_wait: Duration) -> io::Result<()> {
        self.sleep(arrivals + self.sends_in_flight, Some(max_wait))
    }

    /// Submits the queue, and sleeps for `max_wait` or until there are `completions` completions.
    /// After a rejection, submits nothing and sleeps only briefly.
    ///
    /// # Errors
    /// If the ring itself fails.
    pub(super) fn sleep(
        &mut self,
        completions: usize,
        max_wait: Option<Duration>,
    ) -> io::Result<()> {
        let mut queued = self.uring.submission().len();
        let mut max_wait = max_wait;
        if self.rejection.is_some() {
            queued = 0;
            max_wait =
                Some(max_wait.map_or(SUBMIT_RETRY_DELAY, |time| time.min(SUBMIT_RETRY_DELAY)));
        }

        let timespec = max_wait.map(Timespec::from);
        let mut args = SubmitArgs::new();
        if let Some(timespec) = &timespec {
            args = args.timespec(timespec);
        }
        let queued = u32::try_from(queued).unwrap_or(SQ_ENTRIES);
        let completions = u32::try_from(completions).unwrap_or(CQ_ENTRIES);

        // SAFETY: `args` and its timespec match the flags, and outlive the call. Everything that
        // the submissions refer to is kept alive, as `queue` and `send` require.
        let result = unsafe {
            let submitter = self.uring.submitter();
            submitter.enter(queued, completions, self.sleep_flags.bits(), Some(&args))
        };
        // The next turn detects whether the kernel rejected anything.
        classify_enter_result(result).map(|_| ())
    }

    /// Submits the queue, runs the kernel's deferred work, and appends the completed events.
    ///
    /// # Errors
    /// If the ring itself fails, which is fatal for the shard.
    pub(super) fn submit_and_reap(
        &mut self,
        buffers: &Buffers,
        events: &mut Vec<Event>,
    ) -> io::Result<()> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }

        let submissions = self.uring.submission();
        let is_queued = !submissions.is_empty();
        let has_deferred_work = submissions.taskrun() || submissions.cq_overflow();
        drop(submissions);
        if is_queued || has_deferred_work {
            self.submit()?;
        }

        if !self.pending_close.is_empty() && !self.has_queued() {
            // Dropping the descriptors closes them.
            self.pending_close.clear();
        }

        let completions = self.uring.completion();
        let is_empty = completions.is_empty();
        for entry in completions.take(MAX_REAPED) {
            let event = to_event(buffers, &entry);
            self.sends_in_flight -= usize::from(matches!(event, Some(Event::Sent { .. })));
            if matches!(event, Some(Event::Written { .. })) {
                self.completed_write = self.write_in_flight.take().map(ManuallyDrop::into_inner);
            }
            events.extend(event);
        }

        self.is_taskrun_flag_stale =
            is_empty && has_deferred_work && self.uring.submission().taskrun();
        Ok(())
    }

    /// Submits as much as the kernel accepts, and runs its deferred work.
    fn submit(&mut self) -> io::Result<()> {
        loop {
            let queued = self.uring.submission().len();
            self.enter(queued)?;
            let is_stuck = queued > 0 && self.uring.submission().len() == queued;
            if self.overflow.is_empty() || is_stuck {
                return Ok(());
            }
            while let Some(entry) = self.overflow.pop_front() {
                if !self.push(&entry) {
                    self.overflow.push_front(entry);
                    break;
                }
            }
        }
    }

    fn enter(&mut self, queued: usize) -> io::Result<()> {
        let queued = u32::try_from(queued).unwrap_or(SQ_ENTRIES);
        // SAFETY: no argument structure is passed. Everything that the submissions refer to is kept
        // alive, as `queue` and `send` require.
        let result = unsafe {
            self.uring
                .submitter()
                .enter::<libc::sigset_t>(queued, 0, GET_EVENTS, None)
        };
        self.rejection = classify_enter_result(result)?;
        Ok(())
    }

    /// Arms a multishot accept.
    pub(super) fn accept(&mut self, socket: BorrowedFd<'_>, listener: ListenerId) {
        let entry = opcode::AcceptMulti::new(Fd(socket.as_raw_fd()))
            .flags(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK)
            .build();
        self.queue(entry.user_data(user_data(RingOperation::Accept, listener_token(listener))));
    }

    pub(super) fn cancel_accept(&mut self, listener: ListenerId) {
        self.cancel(user_data(RingOperation::Accept, listener_token(listener)));
    }

    /// Arms a multishot receive.
    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        buffers: &mut Buffers,
    ) {
        let entry = opcode::RecvMulti::new(Fd(socket.as_raw_fd()), buffers.group()).build();
        self.queue(entry.user_data(user_data(RingOperation::Receive, id)));
    }

    /// Arms a receive for one buffer, of which the kernel fills at most `max_bytes`.
    pub(super) fn receive_once(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        max_bytes: u16,
        buffers: &mut Buffers,
    ) {
        let entry = opcode::Recv::new(
            Fd(socket.as_raw_fd()),
            std::ptr::null_mut(),
            max_bytes.into(),
        );
        let entry = entry
            .buf_group(buffers.group())
            .build()
            .flags(io_uring::squeue::Flags::BUFFER_SELECT);
        self.queue(entry.user_data(user_data(RingOperation::Receive, id)));
    }

    /// Cancels a receive. Its last event is an [`Event::ReceiveEnded`] with `ECANCELED`.
    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        self.cancel(user_data(RingOperation::Receive, id));
    }

    /// Requests one [`Event::Writable`] when the socket becomes writable.
    pub(super) fn watch_writable(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        let interest = libc::POLLOUT as u32;
        let entry = opcode::PollAdd::new(Fd(socket.as_raw_fd()), interest).build();
        self.queue(entry.user_data(user_data(RingOperation::Writable, id)));
    }

    /// Queues a send.
    ///
    /// # Safety
    /// `bytes` must not move or change until the [`Event::Sent`] for `id` has been reaped.
    pub(crate) unsafe fn send(&mut self, socket: BorrowedFd<'_>, id: ConnectionId, bytes: &[u8]) {
        let len = u32::try_from(bytes.len()).expect("a batch is far smaller than 4 GiB");
        let entry = opcode::Send::new(Fd(socket.as_raw_fd()), bytes.as_ptr(), len)
            .flags(libc::MSG_NOSIGNAL | libc::MSG_WAITALL)
            .build();
        self.sends_in_flight += 1;
        self.queue(entry.user_data(user_data(RingOperation::Send, id)));
    }

    /// Queues the write of a batch. The caller keeps the file open until [`Event::Written`].
    pub(crate) fn write(&mut self, file: BorrowedFd<'_>, write: BatchWrite) {
        assert!(self.write_in_flight.is_none(), "one batch is out at a time");
        let bytes = write.bytes();
        let len = u32::try_from(bytes.len()).expect("a batch is far smaller than 4 GiB");
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), bytes.as_ptr(), len)
            .offset(write.offset)
            .build()
            // Force a kernel worker thread. Otherwise this thread would block on a file system that
            // is frozen or whose journal is full.
            .flags(Flags::ASYNC);
        self.write_in_flight = Some(ManuallyDrop::new(write));
        self.queue(entry.user_data(user_data(RingOperation::Write, NO_CONNECTION)));
    }

    /// Takes back the batch after its [`Event::Written`].
    pub(crate) fn take_write(&mut self) -> Option<BatchWrite> {
        self.completed_write.take()
    }

    fn cancel(&mut self, target: u64) {
        let entry = opcode::AsyncCancel2::new(CancelBuilder::user_data(target)).build();
        self.queue(entry.user_data(user_data(RingOperation::Cancel, NO_CONNECTION)));
    }

    #[inline]
    fn queue(&mut self, entry: Entry) {
        if !self.overflow.is_empty() || !self.push(&entry) {
            self.queue_overflow(entry);
        }
    }

    /// Pushes an entry onto the submission queue. Returns `false` if it is full.
    #[inline]
    fn push(&mut self, entry: &Entry) -> bool {
        // SAFETY: the descriptor stays open until the kernel has consumed the submission
        // ([`Ring::close`]). The memory is kept alive by the caller of `send`, or by
        // `write_in_flight`.
        unsafe { self.uring.submission().push(entry) }.is_ok()
    }

    /// Handles a full queue by submitting it once, immediately. If the kernel rejects that, the
    /// next turn retries.
    #[cold]
    fn queue_overflow(&mut self, entry: Entry) {
        self.overflow.push_back(entry);
        if self.overflow.len() == 1
            && let Err(failure) = self.submit()
        {
            self.failure = Some(failure);
        }
    }
}

/// For submissions that belong to no connection.
const NO_CONNECTION: ConnectionId = ConnectionId {
    slot: Slot(0),
    generation: 0,
};

/// Separates fatal errors of `io_uring_enter` from transient ones. Returns `Some` if the kernel
/// currently has no memory for submissions.
fn classify_enter_result(result: io::Result<usize>) -> io::Result<Option<Errno>> {
    let Err(error) = result else {
        return Ok(None);
    };
    match Errno::from_io_error(&error) {
        // The completion queue is full, a signal arrived, or the timeout expired. The next turn
        // continues.
        Some(Errno::BUSY | Errno::INTR | Errno::TIME) => Ok(None),
        Some(rejection @ (Errno::AGAIN | Errno::NOMEM)) => Ok(Some(rejection)),
        _ => Err(error),
    }
}

/// The ring's setup flags. The startup check in `probe` uses the same flags.
pub(crate) fn builder() -> io_uring::Builder {
    let mut builder = IoUring::builder();
    builder
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_cqsize(CQ_ENTRIES);
    builder
}

/// Encodes a listener as a connection ID, for a submission's user data.
fn listener_token(listener: ListenerId) -> ConnectionId {
    ConnectionId {
        slot: Slot(u32::from(listener.0)),
        generation: 0,
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring")
            .field("sends_in_flight", &self.sends_in_flight)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::fstat;
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
    use std::os::fd::{AsFd, RawFd};
    use trunkline_base::clock::MonoTime;
    use trunkline_os::clock::Clock;

    fn id(slot: u32) -> ConnectionId {
        let slot = Slot(slot);
        ConnectionId {
            slot,
            generation: 0,
        }
    }

    fn pair() -> (OwnedFd, OwnedFd) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None).expect("two sockets")
    }

    /// The inode of the file that currently has this descriptor number, if any.
    fn file_of(number: RawFd) -> Option<u64> {
        // SAFETY: the descriptor is only used for this `fstat`.
        let file = unsafe { BorrowedFd::borrow_raw(number) };
        fstat(file).ok().map(|file| file.st_ino)
    }

    #[test]
    fn a_descriptor_stays_open_while_a_submission_names_it() {
        let (mut ring, buffers) = Ring::new().expect("a ring");
        let (near, far) = pair();
        let number = near.as_raw_fd();
        let file = file_of(number);
        assert!(file.is_some());
        ring.watch_writable(near.as_fd(), id(0));
        ring.close(near);
        assert_eq!(file_of(number), file, "the kernel has not heard of it yet");
        let mut events = Vec::new();
        ring.submit_and_reap(&buffers, &mut events)
            .expect("the ring works");
        assert_ne!(file_of(number), file);
        let number = far.as_raw_fd();
        let file = file_of(number);
        ring.close(far);
        assert_ne!(file_of(number), file, "nothing is queued");
    }

    #[test]
    fn submissions_beyond_the_queue_keep_their_order() {
        const COUNT: u32 = 3 * SQ_ENTRIES + 7;
        let (mut ring, buffers) = Ring::new().expect("a ring");
        let (near, _far) = pair();
        // Simulate the state after a rejection, when submissions wait for the next turn.
        for slot in 0..COUNT {
            let interest = libc::POLLOUT as u32;
            let entry = opcode::PollAdd::new(Fd(near.as_raw_fd()), interest).build();
            let entry = entry.user_data(user_data(RingOperation::Writable, id(slot)));
            if slot < SQ_ENTRIES {
                assert!(ring.push(&entry));
            } else {
                ring.overflow.push_back(entry);
            }
        }
        let mut events = Vec::new();
        while ring.has_queued() || ring.has_work() {
            ring.submit_and_reap(&buffers, &mut events)
                .expect("the ring works");
        }
        let slots = events.iter().map(|event| match event {
            Event::Writable { id } => id.slot.0,
            other => panic!("unexpected {other:?}"),
        });
        assert!(slots.eq(0..COUNT));
        // Without a rejection, a full queue is submitted at once.
        for slot in 0..COUNT {
            ring.watch_writable(near.as_fd(), id(slot));
            assert!(ring.overflow.is_empty());
        }
    }

    #[test]
    fn lingering_lasts_although_sends_complete() {
        let max_wait = Duration::from_millis(20);
        let clock = Clock::start();
        let (mut ring, buffers) = Ring::new().expect("a ring");
        let (near, _far) = pair();
        // SAFETY: the bytes are static.
        unsafe { ring.send(near.as_fd(), id(0), b"+OK\r\n") };
        ring.linger(1, max_wait).expect("the ring works");
        assert!(clock.now().since(MonoTime::ZERO) >= max_wait);

        let mut events = Vec::new();
        ring.submit_and_reap(&buffers, &mut events)
            .expect("the ring works");
        assert!(matches!(events[..], [Event::Sent { .. }]), "{events:?}");
        assert_eq!(ring.sends_in_flight, 0);
    }

    #[test]
    fn a_kernel_without_memory_does_not_end_the_ring() {
        let answer =
            |errno: Errno| classify_enter_result(Err(io::Error::from(errno))).map_err(|_| ());
        for errno in [Errno::BUSY, Errno::INTR, Errno::TIME] {
            assert_eq!(answer(errno), Ok(None));
        }
        for errno in [Errno::AGAIN, Errno::NOMEM] {
            assert_eq!(answer(errno), Ok(Some(errno)));
        }
        for errno in [Errno::BADF, Errno::FAULT, Errno::INVAL] {
            assert_eq!(answer(errno), Err(()));
        }
        assert_eq!(classify_enter_result(Ok(3)).ok(), Some(None));
    }
}
