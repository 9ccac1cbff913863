//! Many publishes or acks in one write, through each server: all fare as they would one by one.

use super::client::{EMPTY, code};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::{Launch, RawClient};
use serde_json::json;
use std::fmt::Write;
use std::net::SocketAddr;

on_both_brands!(a_window_and_its_acks_pass_any_server);

const WINDOW: usize = 200;

fn connect(address: SocketAddr) -> RawClient {
    let mut raw = RawClient::connect(address).expect("the server listens");
    raw.patience(PATIENCE).line().expect("INFO");
    let start = "CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true}\r\nSUB in.* 1\r\n";
    raw.send(start.as_bytes()).expect("the server reads");
    raw.sync().expect("PONG");
    raw
}

/// Subjects and sizes differ, and each second message has an id. One subject has a subscriber
/// beside the stream, who subscribes in the middle of the window.
fn window(round: usize) -> String {
    let mut text = String::new();
    for number in 0..WINDOW {
        if number == WINDOW / 2 {
            write!(text, "SUB S.{round}.3 2\r\n").expect("a string takes it");
        }
        let line = format!("S.{round}.{} in.{number}", number % 10);
        let body = "x".repeat(number);
        let block = format!("NATS/1.0\r\nNats-Msg-Id: {round}.{number}\r\n\r\n");
        let size = block.len();
        let total = block.len() + number;
        text += &match number % 2 {
            0 => format!("PUB {line} {number}\r\n{body}\r\n"),
            _ => format!("HPUB {line} {size} {total}\r\n{block}{body}\r\n"),
        };
    }
    text
}

fn a_window_and_its_acks_pass_any_server(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "C", json!({}));
    cluster.settled("S", 3);
    for round in 0..3 {
        // Once this is stored, the server knows where the stream is.
        cluster[round].client().store("S.first", &[], "");
        let mut raw = connect(cluster[round].address());
        raw.send(window(round).as_bytes()).expect("it reads");
        let mut stored = 0;
        let mut copies = 0;
        while stored < WINDOW || copies < WINDOW / 20 {
            let message = raw.message().expect("an ack or a copy");
            if message.sid == "2" {
                assert_eq!(message.subject, format!("S.{round}.3"));
                copies += 1;
                continue;
            }
            let ack = message.json();
            let sequence = round * (WINDOW + 1) + stored + 2;
            assert_eq!((code(&ack), &ack["seq"]), (0, &json!(sequence)), "{ack}");
            assert_eq!(message.subject, format!("in.{stored}"));
            stored += 1;
        }
        assert_eq!(copies, WINDOW / 20);

        let mut acks = String::new();
        for (delivery, index) in client.fetch("S", "C", WINDOW + 1).iter().zip(0..) {
            let body = ["0\r\n", "4\r\n+ACK"][index % 2];
            write!(acks, "PUB {} {body}\r\n", delivery.reply).expect("a string takes it");
        }
        raw.send(acks.as_bytes()).expect("it reads");
        let floor = (round + 1) * (WINDOW + 1);
        client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
            info["ack_floor"]["stream_seq"] == floor && info["num_ack_pending"] == 0
        });
    }
}
