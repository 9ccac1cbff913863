//! Minimal servers for measuring the load generator itself. One counts publishes, and the other
//! delivers them to all subscribers. They support only the parts of NATS that a load needs.
//!
//! A bare ping-pong is the reference for the generator's latencies: the same bytes through the same
//! server, using only sockets, epoll and a clock.

use crate::latency::Histograms;
use crate::load::{Clock, Timer};
use hdrhistogram::Histogram;
use mio::{Events, Interest, Poll, Token};
use std::io::{self, Read, Write};
use std::mem;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// What the server does with a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkMode {
    Count,
    /// Deliver it to every connection that has subscribed to anything.
    Echo,
}

/// A server on a loopback port. It runs until the process ends.
#[derive(Debug)]
pub struct Sink {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    mode: SinkMode,
    messages: AtomicU64,
    subscribers: Mutex<Vec<TcpStream>>,
}

impl Shared {
    fn subscribers(&self) -> MutexGuard<'_, Vec<TcpStream>> {
        self.subscribers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sink {
    /// Starts listening. Port 0 selects any free port.
    pub fn start(mode: SinkMode, port: u16) -> io::Result<Sink> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            mode,
            messages: AtomicU64::new(0),
            subscribers: Mutex::default(),
        });
        let thread_shared = Arc::clone(&shared);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&thread_shared);
                // A client that disconnects ends its thread.
                thread::spawn(move || serve(stream, &shared));
            }
        });
        Ok(Sink { address, shared })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The number of publishes so far.
    pub fn messages(&self) -> u64 {
        self.shared.messages.load(Relaxed)
    }
}

/// Counts the publishes at this port, and prints the number every second if it has changed.
pub fn run(port: u16) -> io::Result<()> {
    let sink = Sink::start(SinkMode::Count, port)?;
    println!("counting publishes on {}", sink.address());
    let mut previous = 0;
    loop {
        thread::sleep(Duration::from_secs(1));
        let messages = sink.messages();
        if messages != previous {
            println!("{messages} messages, {} more", messages - previous);
            previous = messages;
        }
    }
}

/// Sends one message at a time to an echoing sink, and waits for its delivery. Returns the
/// latencies. Uses sockets, an epoll and a timer like the generator, and nothing else.
pub fn ping_pong(
    address: SocketAddr,
    count: u32,
    interval: Duration,
    payload_len: usize,
) -> io::Result<Histogram<u64>> {
    let mut publisher = TcpStream::connect(address)?;
    publisher.set_nodelay(true)?;
    let mut poll = Poll::new()?;
    let mut subscriber = open_subscriber(address)?;
    poll.registry()
        .register(&mut subscriber, SUBSCRIBER, Interest::READABLE)?;
    let mut timer = Timer::new(poll.registry(), TIMER)?;
    let mut message = format!("PUB ping {payload_len}\r\n").into_bytes();
    message.resize(message.len() + payload_len, b'x');
    message.extend_from_slice(b"\r\n");
    // The `MSG` line is as long as the `PUB` line, plus the SID.
    let response_len = message.len() + b" 1".len();
    let mut buffer = vec![0; 64 << 10];
    let mut events = Events::with_capacity(8);
    let mut histogram = Histograms::default().service;
    let clock = Clock::start();
    let interval_ns = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX);
    timer.wake_at(interval_ns, &clock)?;
    let mut is_due = false;
    for ordinal in 1..=u64::from(count) {
        while !mem::take(&mut is_due) {
            poll.poll(&mut events, None)?;
            is_due = events.iter().any(|event| event.token() == TIMER);
        }
        timer.on_expired();
        let start_ns = clock.now_ns();
        publisher.write_all(&message)?;
        // Arm the timer for the next message before the response arrives, since the schedule does
        // not wait.
        timer.wake_at((ordinal + 1) * interval_ns, &clock)?;
        let mut received_len = 0;
        while received_len < response_len {
            poll.poll(&mut events, None)?;
            is_due |= events.iter().any(|event| event.token() == TIMER);
            if events.iter().any(|event| event.token() == SUBSCRIBER) {
                received_len += subscriber.read(&mut buffer)?;
            }
        }
        histogram.saturating_record(clock.now_ns() - start_ns);
    }
    Ok(histogram)
}

/// Opens the subscribing connection.
fn open_subscriber(address: SocketAddr) -> io::Result<mio::net::TcpStream> {
    let mut socket = TcpStream::connect(address)?;
    socket.write_all(b"SUB ping 1\r\nPING\r\n")?;
    let mut response = Vec::new();
    while !response.ends_with(b"PONG\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte)?;
        response.extend_from_slice(&byte);
    }
    socket.set_nonblocking(true)?;
    Ok(mio::net::TcpStream::from_std(socket))
}

const SUBSCRIBER: Token = Token(0);
const TIMER: Token = Token(1);

fn serve(mut stream: TcpStream, shared: &Shared) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.write_all(
        b"INFO {\"version\":\"0\",\"git_commit\":\"trunkline-sink\",\"max_payload\":67108864}\r\n",
    )?;
    let mut buffer = vec![0; 1 << 20];
    let mut partial_len = 0;
    let mut responses = Vec::new();
    let mut deliveries = Vec::new();
    loop {
        if partial_len == buffer.len() {
            buffer.resize(2 * partial_len, 0);
        }
        let read = stream.read(&mut buffer[partial_len..])?;
        if read == 0 {
            return Ok(());
        }
        let received = &buffer[..partial_len + read];
        let mut consumed = 0;
        let mut messages = 0;
        while let Some((length, frame)) = frame(&received[consumed..]) {
            match frame {
                Frame::Publish { subject, payload } => {
                    messages += 1;
                    if shared.mode == SinkMode::Echo {
                        write_msg(&mut deliveries, subject, payload);
                    }
                }
                Frame::Ping => responses.extend_from_slice(b"PONG\r\n"),
                Frame::Subscribe => shared.subscribers().push(stream.try_clone()?),
                Frame::Other => {}
            }
            consumed += length;
        }
        shared.messages.fetch_add(messages, Relaxed);
        let end = partial_len + read;
        buffer.copy_within(consumed..end, 0);
        partial_len = end - consumed;
        if !deliveries.is_empty() {
            // Deliver to all subscribers, and remove those that have disconnected.
            let mut subscribers = shared.subscribers();
            subscribers.retain_mut(|subscriber| subscriber.write_all(&deliveries).is_ok());
            deliveries.clear();
        }
        stream.write_all(&responses)?;
        responses.clear();
    }
}

enum Frame<'a> {
    Publish {
        subject: &'a [u8],
        payload: &'a [u8],
    },
    Subscribe,
    Ping,
    Other,
}

/// Parses one protocol operation, and returns it with its length. Returns `None` if it is
/// incomplete.
fn frame(received: &[u8]) -> Option<(usize, Frame<'_>)> {
    let end = memchr::memchr(b'\n', received)? + 1;
    let line = received[..end].trim_ascii_end();
    let Some(publish) = line.strip_prefix(b"PUB ") else {
        let frame = match line {
            b"PING" => Frame::Ping,
            _ if line.starts_with(b"SUB ") => Frame::Subscribe,
            _ => Frame::Other,
        };
        return Some((end, frame));
    };
    let space = memchr::memrchr(b' ', publish)?;
    let digits = &publish[space + 1..];
    let length = digits.iter().fold(0, |sum, digit| {
        10 * sum + usize::from(digit.wrapping_sub(b'0'))
    });
    let payload = received.get(end..end + length + 2)?;
    let subject = publish.split(|byte| *byte == b' ').next()?;
    let payload = &payload[..length];
    Some((end + length + 2, Frame::Publish { subject, payload }))
}

fn write_msg(out: &mut Vec<u8>, subject: &[u8], payload: &[u8]) {
    out.extend_from_slice(b"MSG ");
    out.extend_from_slice(subject);
    // Writing to a `Vec` cannot fail.
    let _ = write!(out, " 1 {}\r\n", payload.len());
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_frames_are_not_parsed() {
        let bytes = b"PUB a.b 3\r\nx\ny\r\nPING\r\n";
        for length in 0..bytes.len() - 6 {
            assert!(frame(&bytes[..length]).is_none(), "{length}");
        }
        let Some((16, Frame::Publish { subject, payload })) = frame(bytes) else {
            panic!("a publish of 16 bytes");
        };
        assert_eq!((subject, payload), (&b"a.b"[..], &b"x\ny"[..]));
        assert!(matches!(frame(&bytes[16..]), Some((6, Frame::Ping))));
    }

    #[test]
    fn every_ping_comes_back() {
        let sink = Sink::start(SinkMode::Echo, 0).unwrap();
        let times = ping_pong(sink.address(), 20, Duration::from_micros(200), 16).unwrap();
        assert_eq!(times.len(), 20);
        assert_eq!(sink.messages(), 20);
    }
}
