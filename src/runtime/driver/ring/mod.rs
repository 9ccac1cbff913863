//! The io_uring of a shard: multishot accepts and receives, sends, and writes of the WAL.
//! *Hot path.*
//!
//! It is set up for one thread (`SINGLE_ISSUER | DEFER_TASKRUN | COOP_TASKRUN`): the kernel
//! completes work only when this thread asks. An idle thread sleeps in the ring, which also watches
//! the shard's doorbell.
//!
//! Invariants
//! - Submissions reach the kernel in order, however many there are. Those that it refuses for want
//!   of memory are offered again.
//! - A descriptor that a queued submission names stays open until the kernel has taken the
//!   submission ([`Ring::close`]). The number of a closed descriptor may be that of another file by
//!   then.
//!
//! Why `unsafe`: submissions name memory and descriptors that the kernel uses later. What it buys:
//! an unbatched round trip costs 2 system calls; through glommio's sockets it costs 10.
#![allow(unsafe_code)]

mod completions;

use super::Event;
use super::buffers::Buffers;
use completions::{RingOperation, event, user_data};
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
use trunkline_wal::Write;

const SUBMISSIONS: u32 = 1024;
const COMPLETIONS: u32 = 16 * 1024;
/// Completions that one turn takes.
const REAPED_MAX: usize = 1024;
/// How long an idle shard waits before it asks again a kernel that had no memory for what is
/// queued.
const REFUSED_REST: Duration = Duration::from_millis(1);
/// `IORING_ENTER_GETEVENTS`: run deferred work.
const GET_EVENTS: u32 = 1;

/// The io_uring.
pub(crate) struct Ring {
    uring: IoUring,
    /// Flags for entering the kernel to sleep.
    sleep_flags: EnterFlags,
    /// The kernel's flag for deferred work is up, but there was no work. The kernel queues work
    /// first and raises the flag afterwards. If this thread takes the work in between, the flag
    /// stays up until there is work again.
    is_flag_stale: bool,
    /// Submissions that did not fit into the queue, in order.
    overflow: VecDeque<Entry>,
    /// Why the kernel refused submissions when it was last asked.
    refusal: Option<Errno>,
    /// An error from a place that cannot return it. The next turn does.
    failure: Option<io::Error>,
    /// Descriptors to be closed once nothing is queued.
    parting: Vec<OwnedFd>,
    /// Sends whose completions have not been reaped.
    sending: usize,
    /// The batch that the kernel is writing. It may read that after the end of the ring, too.
    writing: Option<ManuallyDrop<Write>>,
    /// That batch, from its completion until the pump takes it.
    written: Option<Write>,
}

impl Ring {
    /// A ring, and the buffers that it receives into. The ring must be dropped first.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub(super) fn new() -> io::Result<(Ring, Buffers)> {
        let uring = builder().build(SUBMISSIONS)?;
        let buffers = Buffers::register(&uring)?;
        let mut sleep_flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        // Since Linux 6.15 a thread can say that it does not wait for a disk. Without that, idle
        // shards look like a machine that waits for its disks (`iowait`, `/proc/pressure/io`).
        if uring.params().is_feature_no_iowait() {
            sleep_flags |= EnterFlags::NO_IOWAIT;
        }
        let mut ring = Ring {
            uring,
            sleep_flags,
            is_flag_stale: false,
            overflow: VecDeque::new(),
            refusal: None,
            failure: None,
            parting: Vec::new(),
            sending: 0,
            writing: None,
            written: None,
        };
        // A filter may refuse this call alone.
        ring.enter(0)?;
        Ok((ring, buffers))
    }

    /// Fails unless so many more bytes may be locked. They are free again at once, unlike those of
    /// a ring that is closed.
    pub(crate) fn try_locking<const BYTES: usize>(&self) -> io::Result<()> {
        // Not on the heap, where the kernel may count a whole huge page for it.
        let mut memory = [1u8; BYTES];
        let buffer = libc::iovec {
            iov_base: memory.as_mut_ptr().cast(),
            iov_len: BYTES,
        };
        let submitter = self.uring.submitter();
        // SAFETY: no submission names a registered buffer, so the kernel never uses the memory.
        unsafe { submitter.register_buffers(&[buffer]) }?;
        submitter.unregister_buffers()
    }

    /// Whether there is something to reap, without a system call. While [`Ring::is_blind`], this
    /// misses new work.
    #[inline]
    pub(super) fn has_work(&mut self) -> bool {
        let submissions = self.uring.submission();
        let deferred = submissions.taskrun() && !self.is_flag_stale || submissions.cq_overflow();
        drop(submissions);
        deferred || !self.uring.completion().is_empty()
    }

    /// Whether only a system call can tell if something has come. [`Ring::sleep`] makes one.
    pub(super) fn is_blind(&self) -> bool {
        self.is_flag_stale
    }

    /// Whether submissions wait for the kernel.
    #[inline]
    pub(super) fn has_queued(&mut self) -> bool {
        !self.uring.submission().is_empty() || !self.overflow.is_empty()
    }

    /// Why the kernel has refused submissions, if it had no memory for them. To ask again at once
    /// is useless.
    #[inline]
    pub(super) fn refusal(&self) -> Option<Errno> {
        self.refusal
    }

    /// Closes a descriptor as soon as no queued submission can name it.
    pub(super) fn close(&mut self, descriptor: OwnedFd) {
        if self.has_queued() {
            self.parting.push(descriptor);
        }
    }

    /// Watches an eventfd from now on. Each write to it is an event; its value need not be read.
    pub(super) fn listen(&mut self, bell: BorrowedFd<'_>) {
        let interest = libc::POLLIN as u32;
        let entry = opcode::PollAdd::new(Fd(bell.as_raw_fd()), interest)
            .multi(true)
            .build();
        self.queue(entry.user_data(user_data(RingOperation::Bell, NO_CONNECTION)));
    }

    /// Submits what is queued and sleeps for this time, or until so many completions have come that
    /// are none of sends.
    ///
    /// # Errors
    /// When the ring itself fails.
    pub(super) fn linger(&mut self, arrivals: usize, at_most: Duration) -> io::Result<()> {
        self.sleep(arrivals + self.sending, Some(at_most))
    }

    /// Submits what is queued and sleeps until so many `completions` are there, or the time is
    /// over. After a refusal it submits nothing and sleeps a short time.
    ///
    /// # Errors
    /// When the ring itself fails.
    pub(super) fn sleep(
        &mut self,
        completions: usize,
        at_most: Option<Duration>,
    ) -> io::Result<()> {
        let mut queued = self.uring.submission().len();
        let mut at_most = at_most;
        if self.refusal.is_some() {
            queued = 0;
            at_most = Some(at_most.map_or(REFUSED_REST, |time| time.min(REFUSED_REST)));
        }
        let timespec = at_most.map(Timespec::from);
        let mut until = SubmitArgs::new();
        if let Some(timespec) = &timespec {
            until = until.timespec(timespec);
        }
        let queued = u32::try_from(queued).unwrap_or(SUBMISSIONS);
        let completions = u32::try_from(completions).unwrap_or(COMPLETIONS);
        // SAFETY: `until` and its time are what the flags announce, and outlive the call. What the
        // submissions name is kept alive as `queue` and `send` ask for.
        let slept = unsafe {
            let submitter = self.uring.submitter();
            submitter.enter(queued, completions, self.sleep_flags.bits(), Some(&until))
        };
        // The next turn sees whether the kernel has refused anything.
        tolerate(slept).map(|_| ())
    }

    /// Submits what is queued, runs the kernel's deferred work, and appends what has completed.
    ///
    /// # Errors
    /// When the ring itself fails. The shard cannot go on then.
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
        let deferred = submissions.taskrun() || submissions.cq_overflow();
        drop(submissions);
        if is_queued || deferred {
            self.submit()?;
        }
        if !self.parting.is_empty() && !self.has_queued() {
            self.parting.clear();
        }
        let completions = self.uring.completion();
        let is_empty = completions.is_empty();
        for entry in completions.take(REAPED_MAX) {
            let event = event(buffers, &entry);
            self.sending -= usize::from(matches!(event, Some(Event::Sent { .. })));
            if matches!(event, Some(Event::Written { .. })) {
                self.written = self.writing.take().map(ManuallyDrop::into_inner);
            }
            events.extend(event);
        }
        self.is_flag_stale = is_empty && deferred && self.uring.submission().taskrun();
        Ok(())
    }

    /// Submits as much as the kernel takes, and runs its deferred work.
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
        let queued = u32::try_from(queued).unwrap_or(SUBMISSIONS);
        // SAFETY: no argument structure is passed. What the submissions name is kept alive as
        // `queue` and `send` ask for.
        let entered = unsafe {
            self.uring
                .submitter()
                .enter::<libc::sigset_t>(queued, 0, GET_EVENTS, None)
        };
        self.refusal = tolerate(entered)?;
        Ok(())
    }

    /// Arms a multishot accept.
    pub(super) fn accept(&mut self, socket: BorrowedFd<'_>, listener: ListenerId) {
        let entry = opcode::AcceptMulti::new(Fd(socket.as_raw_fd()))
            .flags(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK)
            .build();
        self.queue(entry.user_data(user_data(RingOperation::Accept, slot_of(listener))));
    }

    pub(super) fn cancel_accept(&mut self, listener: ListenerId) {
        self.cancel(user_data(RingOperation::Accept, slot_of(listener)));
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

    /// Arms a receive for one buffer, of which the kernel fills at most `bytes_max`.
    pub(super) fn receive_once(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        bytes_max: u16,
        buffers: &mut Buffers,
    ) {
        let entry = opcode::Recv::new(
            Fd(socket.as_raw_fd()),
            std::ptr::null_mut(),
            bytes_max.into(),
        );
        let entry = entry
            .buf_group(buffers.group())
            .build()
            .flags(io_uring::squeue::Flags::BUFFER_SELECT);
        self.queue(entry.user_data(user_data(RingOperation::Receive, id)));
    }

    /// Ends a receive. Its last event is an [`Event::ReceiveEnded`] with `ECANCELED`.
    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        self.cancel(user_data(RingOperation::Receive, id));
    }

    /// Asks for one [`Event::Writable`] when the socket has room again.
    pub(super) fn watch_writable(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        let interest = libc::POLLOUT as u32;
        let entry = opcode::PollAdd::new(Fd(socket.as_raw_fd()), interest).build();
        self.queue(entry.user_data(user_data(RingOperation::Writable, id)));
    }

    /// Queues a send.
    ///
    /// # Safety
    /// `bytes` must stay where it is, unchanged, until the [`Event::Sent`] of `id` has come.
    pub(crate) unsafe fn send(&mut self, socket: BorrowedFd<'_>, id: ConnectionId, bytes: &[u8]) {
        let len = u32::try_from(bytes.len()).expect("a batch is far smaller than 4 GiB");
        let entry = opcode::Send::new(Fd(socket.as_raw_fd()), bytes.as_ptr(), len)
            .flags(libc::MSG_NOSIGNAL | libc::MSG_WAITALL)
            .build();
        self.sending += 1;
        self.queue(entry.user_data(user_data(RingOperation::Send, id)));
    }

    /// Queues the write of a batch. The caller keeps the file open until [`Event::Written`].
    pub(crate) fn write(&mut self, file: BorrowedFd<'_>, write: Write) {
        assert!(self.writing.is_none(), "one batch is out at a time");
        let bytes = write.bytes();
        let len = u32::try_from(bytes.len()).expect("a batch is far smaller than 4 GiB");
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), bytes.as_ptr(), len)
            .offset(write.offset)
            .build()
            // A thread of the kernel does it. This one would wait for a file system that is frozen,
            // or whose own journal is full.
            .flags(Flags::ASYNC);
        self.writing = Some(ManuallyDrop::new(write));
        self.queue(entry.user_data(user_data(RingOperation::Write, NO_CONNECTION)));
    }

    /// Gives the batch back after its [`Event::Written`].
    pub(crate) fn take_write(&mut self) -> Option<Write> {
        self.written.take()
    }

    fn cancel(&mut self, what: u64) {
        let entry = opcode::AsyncCancel2::new(CancelBuilder::user_data(what)).build();
        self.queue(entry.user_data(user_data(RingOperation::Cancel, NO_CONNECTION)));
    }

    #[inline]
    fn queue(&mut self, entry: Entry) {
        if !self.overflow.is_empty() || !self.push(&entry) {
            self.queue_last(entry);
        }
    }

    /// Puts a submission into the queue. Gives whether there was room.
    #[inline]
    fn push(&mut self, entry: &Entry) -> bool {
        // SAFETY: the descriptor stays open until the kernel has taken the submission
        // ([`Ring::close`]). The caller of `send` keeps the memory alive, and so does `writing`.
        unsafe { self.uring.submission().push(entry) }.is_ok()
    }

    /// For a full queue: submits it now, once. If the kernel refuses, the next turn tries again.
    #[cold]
    fn queue_last(&mut self, entry: Entry) {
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
    reuse: 0,
};

/// Tells errors of the ring from answers that are none. `Some`: the kernel has no memory for
/// submissions now.
fn tolerate(entered: io::Result<usize>) -> io::Result<Option<Errno>> {
    let Err(error) = entered else {
        return Ok(None);
    };
    match Errno::from_io_error(&error) {
        // The completion queue is full, a signal came, or the time is over. The next turn goes on.
        Some(Errno::BUSY | Errno::INTR | Errno::TIME) => Ok(None),
        Some(refusal @ (Errno::AGAIN | Errno::NOMEM)) => Ok(Some(refusal)),
        _ => Err(error),
    }
}

/// The flags of the ring. The probe asks the kernel for the same ones.
pub(crate) fn builder() -> io_uring::Builder {
    let mut builder = IoUring::builder();
    builder
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_cqsize(COMPLETIONS);
    builder
}

/// A listener is named in the place of a connection.
fn slot_of(listener: ListenerId) -> ConnectionId {
    ConnectionId {
        slot: Slot(u32::from(listener.0)),
        reuse: 0,
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring")
            .field("sending", &self.sending)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::fstat;
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
    use std::os::fd::{AsFd, RawFd};
    use trunkline_base::clock::Now;
    use trunkline_os::clock::Clock;

    fn id(slot: u32) -> ConnectionId {
        let slot = Slot(slot);
        ConnectionId { slot, reuse: 0 }
    }

    fn pair() -> (OwnedFd, OwnedFd) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None).expect("two sockets")
    }

    /// Which file has a number now, if any has.
    fn file_of(number: RawFd) -> Option<u64> {
        // SAFETY: the number is only used for this question.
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
        const COUNT: u32 = 3 * SUBMISSIONS + 7;
        let (mut ring, buffers) = Ring::new().expect("a ring");
        let (near, _far) = pair();
        // As after a refusal, when submissions wait for the next turn.
        for slot in 0..COUNT {
            let interest = libc::POLLOUT as u32;
            let entry = opcode::PollAdd::new(Fd(near.as_raw_fd()), interest).build();
            let entry = entry.user_data(user_data(RingOperation::Writable, id(slot)));
            if slot < SUBMISSIONS {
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
        // Without a refusal a full queue is submitted at once.
        for slot in 0..COUNT {
            ring.watch_writable(near.as_fd(), id(slot));
            assert!(ring.overflow.is_empty());
        }
    }

    #[test]
    fn lingering_lasts_although_sends_complete() {
        let at_most = Duration::from_millis(20);
        let clock = Clock::start();
        let (mut ring, buffers) = Ring::new().expect("a ring");
        let (near, _far) = pair();
        // SAFETY: the bytes are static.
        unsafe { ring.send(near.as_fd(), id(0), b"+OK\r\n") };
        ring.linger(1, at_most).expect("the ring works");
        assert!(clock.now().since(Now::ZERO) >= at_most);

        let mut events = Vec::new();
        ring.submit_and_reap(&buffers, &mut events)
            .expect("the ring works");
        assert!(matches!(events[..], [Event::Sent { .. }]), "{events:?}");
        assert_eq!(ring.sending, 0);
    }

    #[test]
    fn a_kernel_without_memory_does_not_end_the_ring() {
        let answer = |errno: Errno| tolerate(Err(io::Error::from(errno))).map_err(|_| ());
        for errno in [Errno::BUSY, Errno::INTR, Errno::TIME] {
            assert_eq!(answer(errno), Ok(None));
        }
        for errno in [Errno::AGAIN, Errno::NOMEM] {
            assert_eq!(answer(errno), Ok(Some(errno)));
        }
        for errno in [Errno::BADF, Errno::FAULT, Errno::INVAL] {
            assert_eq!(answer(errno), Err(()));
        }
        assert_eq!(tolerate(Ok(3)).ok(), Some(None));
    }
}
