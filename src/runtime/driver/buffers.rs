//! The pool of receive buffers. A buffer is taken only when bytes arrive, so an idle connection
//! holds none. With io_uring the kernel picks it from a provided-buffer ring. With epoll, the
//! driver does.
//!
//! Invariants
//! - A buffer is either free, or owned by exactly one [`ReceiveBuffer`] plus any `Bytes` created
//!   from it with [`Buffers::share`]. It becomes free when all of them are gone.
//! - The memory lives for as long as the kernel may write to it. Once any receive has referenced
//!   the memory, it is never freed, because the kernel tears down a ring asynchronously, some time
//!   after its descriptor is closed. Nothing is lost, since a shard keeps its ring until the
//!   process exits.
//!
//! Why `unsafe`: the kernel reads the descriptor ring and writes the buffers without the compiler's
//! knowledge, and neither `io-uring` nor the standard library has a safe interface for this. In
//! return, one system call can receive from any number of connections, and 10,000 idle connections
//! use no receive memory.
#![allow(unsafe_code)]

use bytes::Bytes;
use io_uring::IoUring;
use io_uring::types::BufRingEntry;
use rustix::io::Errno;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::io;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

/// The number of buffers per shard. Must be a power of two. Together they should fit into the L2
/// cache, because they are used in rotation.
pub(crate) const BUFFER_COUNT: u16 = 32;
/// The size of a buffer, and so the most that one receive returns.
pub(crate) const BUFFER_BYTES: u32 = 64 * 1024;

/// The largest page size on supported machines: aarch64 kernels may use 64 KiB.
const PAGE_BYTES: usize = 64 * 1024;
const BUFFER_GROUP_ID: u16 = 0;

/// The buffers of one shard.
#[derive(Debug)]
pub(crate) struct Buffers {
    descriptors: NonNull<BufRingEntry>,
    memory: NonNull<u8>,
    tail: u16,
    /// With epoll, the stack of free buffers. The top one is the most likely to be in the CPU
    /// cache.
    free_stack: Option<Vec<u16>>,
    /// Whether a receive has referenced the buffers. Received bytes may then be shared, and outlive
    /// this value.
    is_referenced: bool,
    /// Indexed by buffer ID. Holds the `Bytes` from `share` for as long as the buffer's
    /// [`ReceiveBuffer`] exists.
    shared: [Option<Bytes>; BUFFER_COUNT as usize],
    freed: FreedBuffers,
}

/// A bitmap of shared buffers that have become free. It is atomic because the last owner may be on
/// another shard, if a connection migrated with its outbox.
type FreedBuffers = Arc<AtomicU32>;

const _: () = assert!(BUFFER_COUNT as u32 <= u32::BITS);

/// The received bytes of a buffer, in shared ownership.
struct SharedBuffer {
    id: u16,
    start: NonNull<u8>,
    len: usize,
    freed: FreedBuffers,
}

// SAFETY: the bytes do not change while this value exists, and the memory is never freed.
unsafe impl Send for SharedBuffer {}

impl AsRef<[u8]> for SharedBuffer {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `Buffers::share` took the pointer and length from a slice. The kernel does not
        // write to it until this value is dropped.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl Drop for SharedBuffer {
    fn drop(&mut self) {
        self.freed.fetch_or(1 << self.id, Ordering::Release);
    }
}

/// A buffer that holds received bytes.
#[derive(Debug)]
pub(crate) struct ReceiveBuffer {
    id: u16,
    /// The offset of the unconsumed bytes. `len` is their length.
    start: usize,
    len: usize,
}

impl ReceiveBuffer {
    /// Consumes the first `count` bytes. Returns whether any remain.
    pub(crate) fn skip(&mut self, count: usize) -> bool {
        assert!(count <= self.len, "no more is taken than there is");
        self.start += count;
        self.len -= count;
        self.len > 0
    }
}

impl Buffers {
    /// Returns the buffer group ID for a receive, and marks the buffers as referenced.
    #[inline]
    pub(crate) fn group(&mut self) -> u16 {
        self.is_referenced = true;
        BUFFER_GROUP_ID
    }

    /// Allocates the buffers and registers them with `uring`.
    ///
    /// # Errors
    /// If the kernel rejects them, because it is older than 5.19 or the process may not lock
    /// memory.
    pub(crate) fn register(uring: &IoUring) -> io::Result<Buffers> {
        let mut buffers = Buffers::new(None);
        let address = buffers.descriptors.as_ptr() as u64;
        // SAFETY: the descriptor ring is page-aligned, zeroed, has `BUFFER_COUNT` entries, and
        // outlives the registration (see the invariants).
        unsafe {
            uring.submitter().register_buf_ring_with_flags(
                address,
                BUFFER_COUNT,
                BUFFER_GROUP_ID,
                0,
            )?
        };
        for id in 0..BUFFER_COUNT {
            buffers.recycle(id);
        }
        Ok(buffers)
    }

    /// Allocates buffers for use with [`Buffers::fill`].
    pub(super) fn unregistered() -> Buffers {
        Buffers::new(Some((0..BUFFER_COUNT).collect()))
    }

    fn new(free_stack: Option<Vec<u16>>) -> Buffers {
        Buffers {
            descriptors: allocate(descriptors_layout()).cast(),
            memory: allocate(memory_layout()),
            tail: 0,
            free_stack,
            is_referenced: false,
            shared: [const { None }; BUFFER_COUNT as usize],
            freed: FreedBuffers::default(),
        }
    }

    /// Calls `receive` with a free buffer. Returns `None` if `receive` wrote nothing.
    ///
    /// # Errors
    /// Those of `receive`, and `ENOBUFS` if no buffer is free.
    pub(super) fn fill(
        &mut self,
        receive: impl FnOnce(&mut [u8]) -> Result<usize, Errno>,
    ) -> Result<Option<ReceiveBuffer>, Errno> {
        let free = self.free_stack.as_mut().and_then(Vec::pop);
        let id = free.ok_or(Errno::NOBUFS)?;
        self.is_referenced = true;

        let mut full_buffer = self.claim(id, BUFFER_BYTES as usize);
        match receive(self.bytes_mut(&mut full_buffer)) {
            Ok(len @ 1..) => Ok(Some(self.claim(id, len))),
            result => {
                self.recycle(id);
                result.map(|_| None)
            }
        }
    }

    /// Takes ownership of the buffer that a completion refers to.
    pub(crate) fn claim(&self, id: u16, len: usize) -> ReceiveBuffer {
        assert!(
            id < BUFFER_COUNT && len <= BUFFER_BYTES as usize,
            "the kernel names one of its buffers"
        );
        ReceiveBuffer { id, start: 0, len }
    }

    /// The received bytes.
    #[inline]
    pub(crate) fn bytes(&self, buffer: &ReceiveBuffer) -> &[u8] {
        // SAFETY: `buffer` is inside the allocation (`claim` and `skip` check it). The kernel has
        // written it, and does not touch it before `release`, which consumes `buffer`.
        unsafe {
            let start = self
                .memory
                .as_ptr()
                .add(usize::from(buffer.id) * BUFFER_BYTES as usize + buffer.start);
            std::slice::from_raw_parts(start, buffer.len)
        }
    }

    /// The received bytes, for decryption in place.
    #[inline]
    pub(crate) fn bytes_mut(&mut self, buffer: &mut ReceiveBuffer) -> &mut [u8] {
        assert!(
            self.shared[usize::from(buffer.id)].is_none(),
            "shared bytes do not change"
        );
        // SAFETY: as in `bytes`. There is no other reference, because `self` and `buffer` are both
        // borrowed mutably.
        unsafe {
            let start = self
                .memory
                .as_ptr()
                .add(usize::from(buffer.id) * BUFFER_BYTES as usize + buffer.start);
            std::slice::from_raw_parts_mut(start, buffer.len)
        }
    }

    /// The received bytes in shared ownership.
    pub(crate) fn share(&mut self, buffer: &ReceiveBuffer) -> Bytes {
        let ReceiveBuffer { id, .. } = *buffer;
        if let Some(shared) = &self.shared[usize::from(id)] {
            return shared.clone();
        }
        let bytes = self.bytes(buffer);
        let shared = Bytes::from_owner(SharedBuffer {
            id,
            start: NonNull::from(bytes).cast(),
            len: bytes.len(),
            freed: Arc::clone(&self.freed),
        });
        self.shared[usize::from(id)] = Some(shared.clone());
        shared
    }

    /// Releases a buffer. If its bytes are shared, it is reused only after the last owner is gone.
    pub(crate) fn release(&mut self, buffer: ReceiveBuffer) {
        if self.shared[usize::from(buffer.id)].take().is_none() {
            self.recycle(buffer.id);
        }
    }

    /// Returns to the pool the shared buffers whose last owner is gone.
    #[inline]
    pub(crate) fn reclaim_shared(&mut self) {
        if self.freed.load(Ordering::Relaxed) == 0 {
            return;
        }
        let free = self.freed.swap(0, Ordering::Acquire);
        for id in (0..BUFFER_COUNT).filter(|id| free & 1 << id != 0) {
            self.recycle(id);
        }
    }

    fn recycle(&mut self, id: u16) {
        if let Some(free) = &mut self.free_stack {
            return free.push(id);
        }
        let index = usize::from(self.tail & (BUFFER_COUNT - 1));
        // SAFETY: `index` is within the descriptor ring. The kernel reads an entry only once the
        // tail has passed it, which happens with the release store below. The tail is the `resv`
        // field of the first entry.
        unsafe {
            let entry = &mut *self.descriptors.as_ptr().add(index);
            entry.set_addr(
                self.memory
                    .as_ptr()
                    .add(usize::from(id) * BUFFER_BYTES as usize) as u64,
            );
            entry.set_len(BUFFER_BYTES);
            entry.set_bid(id);
            self.tail = self.tail.wrapping_add(1);
            let tail = BufRingEntry::tail(self.descriptors.as_ptr()).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }
}

impl Buffers {
    /// Whether the memory may be freed. The kernel only accesses the buffers and descriptors for a
    /// receive.
    fn may_be_freed(&self) -> bool {
        !self.is_referenced
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        if !self.may_be_freed() {
            return;
        }
        // SAFETY: both were allocated with these layouts, and the kernel does not use them.
        unsafe {
            dealloc(self.descriptors.as_ptr().cast(), descriptors_layout());
            dealloc(self.memory.as_ptr(), memory_layout());
        }
    }
}

fn descriptors_layout() -> Layout {
    page_aligned_layout(usize::from(BUFFER_COUNT) * size_of::<BufRingEntry>())
}

fn memory_layout() -> Layout {
    page_aligned_layout(usize::from(BUFFER_COUNT) * BUFFER_BYTES as usize)
}

fn page_aligned_layout(size: usize) -> Layout {
    Layout::from_size_align(size, PAGE_BYTES)
        .expect("the constant size and alignment form a valid layout")
}

fn allocate(layout: Layout) -> NonNull<u8> {
    // SAFETY: the layouts have a nonzero size.
    let memory = unsafe { alloc_zeroed(layout) };
    NonNull::new(memory).unwrap_or_else(|| handle_alloc_error(layout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_buffer_is_free_when_its_last_owner_has_gone() {
        let uring = IoUring::new(8).expect("a ring");
        let mut buffers = Buffers::register(&uring).expect("the kernel takes them");
        let offered = buffers.tail;
        let mut buffer = buffers.claim(3, 100);
        let first = buffers.share(&buffer);
        assert!(buffer.skip(60));
        let second = buffers.share(&buffer);
        assert_eq!((first.len(), second.as_ptr()), (100, first.as_ptr()));
        drop(first);
        buffers.release(buffer);
        buffers.reclaim_shared();
        assert_eq!(buffers.tail, offered, "one owner is left");
        drop(second);
        buffers.reclaim_shared();
        buffers.reclaim_shared();
        assert_eq!(buffers.tail, offered + 1);
        let buffer = buffers.claim(3, 100);
        buffers.release(buffer);
        assert_eq!(buffers.tail, offered + 2, "without sharing, at once");
    }

    #[test]
    fn memory_that_a_receive_may_write_to_is_never_freed() {
        let uring = IoUring::new(8).expect("a ring");
        let mut buffers = Buffers::register(&uring).expect("the kernel takes them");
        assert!(buffers.may_be_freed());
        buffers.group();
        assert!(!buffers.may_be_freed());
    }
}
