//! Tests that both drivers report the same events for the same sockets.

use super::buffers::{BUFFER_BYTES, BUFFER_COUNT};
use super::*;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, send, socketpair};
use trunkline_base::ids::Slot;

const ID: ConnectionId = ConnectionId {
    slot: Slot(3),
    generation: 1,
};

fn drivers() -> [Driver; 2] {
    [Driver::with_io_uring(), Driver::with_epoll()].map(|driver| driver.expect("a driver"))
}

fn pair() -> (OwnedFd, OwnedFd) {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None).expect("two sockets")
}

fn write(socket: &OwnedFd, bytes: &[u8]) {
    assert_eq!(send(socket, bytes, SendFlags::empty()), Ok(bytes.len()));
}

/// Runs up to `turns` turns with a short sleep each, and returns the events of the first that has
/// any.
fn events_within(driver: &mut Driver, turns: usize) -> Vec<Event> {
    let mut events = Vec::new();
    for _ in 0..turns {
        driver.reap(&mut events).expect("the driver works");
        if !events.is_empty() {
            break;
        }
        if !driver.has_work() {
            let moment = Some(Duration::from_millis(2));
            driver.sleep(moment).expect("the driver works");
        }
    }
    events
}

/// Collects a receive's bytes until it ends, and the reason that it ended. The buffers are not
/// released.
fn receive_to_end(driver: &mut Driver) -> (Vec<ReceiveBuffer>, Vec<u8>, Option<Errno>) {
    let mut lent = Vec::new();
    let mut all = Vec::new();
    loop {
        let events = events_within(driver, 5000);
        assert!(!events.is_empty(), "the receive ends");
        for event in events {
            match event {
                Event::Received { bytes, .. } => {
                    all.extend_from_slice(driver.bytes(&bytes));
                    lent.push(bytes);
                }
                Event::ReceiveEnded { id: ID, error } => return (lent, all, error),
                other => panic!("unexpected {other:?}"),
            }
        }
    }
}

#[test]
fn the_end_of_a_stream_follows_bytes_that_came_with_it() {
    for mut driver in drivers() {
        let (near, far) = pair();
        let bytes = vec![7; BUFFER_BYTES as usize + 5];
        write(&far, &bytes);
        drop(far);
        driver.receive(near.as_fd(), ID);
        let (_, received, error) = receive_to_end(&mut driver);
        assert_eq!((received, error), (bytes, None));
    }
}

#[test]
fn bytes_that_come_between_two_receives_go_to_the_second() {
    for mut driver in drivers() {
        let (near, far) = pair();
        driver.receive(near.as_fd(), ID);
        assert!(events_within(&mut driver, 2).is_empty());
        driver.cancel_receive(ID);
        assert_eq!(receive_to_end(&mut driver).2, Some(Errno::CANCELED));
        write(&far, b"later");
        assert!(events_within(&mut driver, 3).is_empty());
        driver.receive(near.as_fd(), ID);
        match &events_within(&mut driver, 5000)[..] {
            [Event::Received { bytes, .. }] => assert_eq!(driver.bytes(bytes), b"later"),
            other => panic!("unexpected {other:?}"),
        }
    }
}

#[test]
fn a_receive_without_a_buffer_ends_and_loses_nothing() {
    for mut driver in drivers() {
        let (near, far) = pair();
        driver.receive(near.as_fd(), ID);
        let mut held = Vec::new();
        for _ in 0..BUFFER_COUNT {
            write(&far, b"x");
            held.extend(events_within(&mut driver, 5000));
        }
        write(&far, b"last");
        assert_eq!(receive_to_end(&mut driver).2, Some(Errno::NOBUFS));
        for event in held {
            match event {
                Event::Received { bytes, .. } => driver.release_buffer(bytes),
                other => panic!("unexpected {other:?}"),
            }
        }
        drop(far);
        driver.receive(near.as_fd(), ID);
        assert_eq!(receive_to_end(&mut driver).1, b"last");
    }
}

#[test]
fn space_is_reported_once_for_each_request() {
    for mut driver in drivers() {
        let (near, far) = pair();
        while send(&near, &[0; 4096], SendFlags::empty()).is_ok() {}
        driver.watch_writable(near.as_fd(), ID);
        assert!(events_within(&mut driver, 3).is_empty());
        while rustix::io::read(&far, &mut [0; 4096]).is_ok() {}
        for _ in 0..2 {
            let events = events_within(&mut driver, 5000);
            assert!(matches!(events[..], [Event::Writable { id: ID }]));
            assert!(events_within(&mut driver, 3).is_empty());
            driver.watch_writable(near.as_fd(), ID);
        }
    }
}

#[test]
fn a_released_socket_is_the_other_shards_alone() {
    for (mut first, mut second) in drivers().into_iter().zip(drivers()) {
        let (near, far) = pair();
        first.receive(near.as_fd(), ID);
        assert!(events_within(&mut first, 2).is_empty());
        first.cancel_receive(ID);
        receive_to_end(&mut first);
        write(&far, b"moved");
        first.release(near.as_fd(), ID);
        drop(far);
        assert!(events_within(&mut first, 3).is_empty());
        second.receive(near.as_fd(), ID);
        assert_eq!(receive_to_end(&mut second).1, b"moved");
    }
}
