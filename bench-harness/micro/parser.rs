//! Benchmarks the protocol parser. Each parsed operation is consumed, so that the compiler cannot
//! optimize the work away.

use crate::operations::OPERATIONS;
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use std::hint::black_box;
use trunkline::protocol::connect::ConnectOptions;
use trunkline::protocol::op::Op;
use trunkline::protocol::parser::{self, Limits, LineCache, Step};

const LIMITS: Limits = Limits {
    control_line: 4096,
    payload: 1 << 20,
    headers: true,
};

fn pub_input(payload_bytes: usize) -> Vec<u8> {
    traffic::repeated(|_| traffic::publish(traffic::SUBJECT, payload_bytes))
}

fn hpub_input(payload_bytes: usize) -> Vec<u8> {
    traffic::repeated(|_| traffic::publish_with_headers(traffic::SUBJECT, payload_bytes))
}

/// Returns `PUB`s in which each subject differs from the previous one, so the line cache never
/// hits.
fn changing_pub_input(payload_bytes: usize) -> Vec<u8> {
    let subjects: Vec<String> = traffic::subjects(100).collect();
    traffic::repeated(|number| traffic::publish(&subjects[number % 100], payload_bytes))
}

#[library_benchmark]
#[bench::pub_16(args = (16,), setup = pub_input)]
#[bench::pub_128(args = (128,), setup = pub_input)]
#[bench::pub_16_changing_subject(args = (16,), setup = changing_pub_input)]
#[bench::hpub_16(args = (16,), setup = hpub_input)]
fn publish(bytes: Vec<u8>) -> Vec<u8> {
    let mut line_cache = LineCache::default();
    let mut consumed = 0;
    while consumed < bytes.len() {
        let (message, len) = parser::next_publish(&bytes[consumed..], &LIMITS, &mut line_cache)
            .expect("the input is a well-formed PUB or HPUB");
        black_box(message);
        consumed += len;
    }
    bytes
}

/// Alternating `SUB` and `UNSUB` lines. Each line is one operation.
fn sub_and_unsub() -> Vec<u8> {
    let subjects: Vec<String> = traffic::subjects(OPERATIONS).collect();
    traffic::repeated(|number| match number % 2 {
        0 => format!("SUB {} {number}\r\n", subjects[number]).into_bytes(),
        _ => format!("UNSUB {}\r\n", number - 1).into_bytes(),
    })
}

#[library_benchmark]
#[bench::sub_and_unsub(setup = sub_and_unsub)]
fn subscription(bytes: Vec<u8>) -> Vec<u8> {
    let mut consumed = 0;
    while consumed < bytes.len() {
        match parser::parse(&bytes[consumed..], &LIMITS) {
            Ok(Step::Op(op @ (Op::Subscribe { .. } | Op::Unsubscribe { .. }), len)) => {
                black_box(op);
                consumed += len;
            }
            other => unreachable!("neither SUB nor UNSUB: {other:?}"),
        }
    }
    bytes
}

fn connects() -> Vec<u8> {
    traffic::repeated(|_| traffic::CONNECT.as_bytes().to_vec())
}

// Parses the `CONNECT` line, including its JSON.
#[library_benchmark]
#[bench::connect(setup = connects)]
fn handshake(bytes: Vec<u8>) -> Vec<u8> {
    let mut consumed = 0;
    while consumed < bytes.len() {
        let Ok(Step::Op(Op::Connect(json), len)) = parser::parse(&bytes[consumed..], &LIMITS)
        else {
            unreachable!("only CONNECT was written");
        };
        let mut options = ConnectOptions::default();
        options.merge(json).expect("the CONNECT options are valid");
        black_box(&options);
        consumed += len;
    }
    bytes
}

library_benchmark_group!(
    name = parse,
    benchmarks = [publish, subscription, handshake]
);
