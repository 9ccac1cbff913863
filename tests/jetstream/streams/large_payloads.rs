//! Large payloads go from a stream's cache to readers on other shards by reference. They arrive
//! whole, also if the stream has dropped them before the reader takes them.

use crate::support::actors::Rng;
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use std::time::Duration;

const MESSAGES: usize = 120;

fn payload(number: usize) -> Vec<u8> {
    let size = [100, 4_095, 4_096, 16 << 10, 70_000, 300_000][number % 6];
    Rng::new(number as u64).bytes(size)
}

#[test]
fn readers_on_all_shards_get_whole_payloads() {
    for storage in ["file", "memory"] {
        // The readers stall on purpose, for longer than the default deadline on a busy machine.
        let storing = StoringServer::start(Launch::trunkline(4).config_line("write_deadline: 10m"));
        let mut writer = storing.client();
        let fields = format!(r#""subjects":["s.*"],"storage":"{storage}","allow_direct":true"#);
        writer.add_stream("S", &fields);
        for number in 0..MESSAGES {
            let headers: &[&str] = if number % 4 == 0 { &["A: b"] } else { &[] };
            writer.request(&format!("s.{number}"), headers, &payload(number));
        }

        let mut readers: Vec<_> = (0..4).map(|_| storing.client()).collect();
        for (index, reader) in readers.iter_mut().enumerate() {
            for number in 0..MESSAGES {
                let copy = reader.request(&format!("$JS.API.DIRECT.GET.S.s.{number}"), &[], b"");
                assert!(copy.payload() == payload(number), "{storage}: get {number}");
            }
            let name = format!("C{index}");
            reader.add_consumer("S", &name, r#""ack_policy":"explicit""#);
            reader.pull("S", &name, &format!(r#"{{"batch":{MESSAGES}}}"#));
        }

        // The readers have not read their deliveries when the stream drops the messages.
        for index in 0..readers.len() {
            let is_sent = || writer.consumer("S", &format!("C{index}"))["num_pending"] == 0;
            assert!(wait_until(Duration::from_secs(60), is_sent));
        }
        writer.must("STREAM.PURGE.S", "");
        (0..MESSAGES).for_each(|number| drop(writer.store("s.new", &payload(number + 1))));

        for reader in &mut readers {
            for number in 0..MESSAGES {
                let delivery = reader.next();
                assert_eq!(delivery.subject, format!("s.{number}"));
                assert_eq!(delivery.headers().contains("A: b"), number % 4 == 0);
                assert!(delivery.payload() == payload(number), "{storage}: {number}");
            }
        }
    }
}

#[test]
fn live_readers_get_whole_payloads_which_outlast_a_kill() {
    let mut storing = StoringServer::start(Launch::trunkline(4));
    let mut writer = storing.client();
    writer.add_stream("S", r#""subjects":["s.*"],"allow_direct":true"#);
    let mut readers: Vec<_> = (0..4).map(|_| storing.client()).collect();
    for (index, reader) in readers.iter_mut().enumerate() {
        reader.listen(&format!("push.{index}"));
        let fields = format!(r#""deliver_subject":"push.{index}","ack_policy":"none""#);
        reader.add_consumer("S", &format!("C{index}"), &fields);
    }

    for number in 0..MESSAGES {
        writer.store(&format!("s.{number}"), &payload(number));
        for reader in &mut readers {
            assert!(reader.next().payload() == payload(number), "{number}");
        }
    }

    storing.restart("KILL");
    let mut reader = storing.client();
    for number in 0..MESSAGES {
        let copy = reader.request(&format!("$JS.API.DIRECT.GET.S.s.{number}"), &[], b"");
        assert!(copy.payload() == payload(number), "get {number}");
    }
}
