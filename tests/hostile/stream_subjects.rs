//! A stream with very many subjects, and requests that have to look at all of them.

use crate::stage::{Attack, delete_stream, fill_stream, lines, request, very_many};

#[test]
fn stream_subjects() {
    let attack = Attack::named("a client searches and purges a stream with a million subjects");
    // The subjects and their messages are what the client has asked the server to keep.
    attack.with_streams().may_grow_by_mib(1024).run(|target| {
        let publish = |number: usize| format!("PUB s.{number}.{} 5\r\nhello", number % 100);
        fill_stream(target, &lines(very_many(), publish));
        let mut client = target.join();
        client.send(b"SUB told 1\r\n").expect("the server reads");
        let mut round = 0;
        while target.goes_on() || round == 0 {
            let consumer = |policy: &str| {
                let config = format!(
                    r#""durable_name":"D","ack_policy":"explicit","filter_subject":"s.*.*",
                    "deliver_policy":"{policy}""#
                );
                format!(r#"{{"stream_name":"S","config":{{{config}}}}}"#)
            };
            let some = format!("s.*.{}", round % 100);
            for (subject, body) in [
                ("CONSUMER.DURABLE.CREATE.S.D", consumer("all")),
                ("CONSUMER.DELETE.S.D", String::new()),
                ("CONSUMER.DURABLE.CREATE.S.D", consumer("last_per_subject")),
                (
                    "STREAM.INFO.S",
                    format!(r#"{{"subjects_filter":"{some}"}}"#),
                ),
                ("STREAM.PURGE.S", format!(r#"{{"filter":"{some}"}}"#)),
                ("CONSUMER.DELETE.S.D", String::new()),
            ] {
                let words = request(&format!("$JS.API.{subject}"), "told", &body) + "\r\n";
                client.send(words.as_bytes()).expect("the server reads");
                let answer = client.message().expect("an answer").body;
                let answer = String::from_utf8_lossy(&answer);
                assert!(!answer.contains(r#""error""#), "{subject}: {answer}");
            }
            round += 1;
        }
        delete_stream(target);
    });
}
