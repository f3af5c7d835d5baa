extern crate std;

use std::format;
use std::string::String;

use proptest::prelude::*;

use super::*;

const GET: &str = "> GET / HTTP/1.1\r\n\r\n";
const EMPTY: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const CHUNKED_HEAD: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

fn window(bytes: &[u8]) -> ResponseWindow {
    let mut words = bytes.chunks(8).map(to_word);
    core::array::from_fn(|_| words.next().unwrap_or(0))
}

/// Follows one packet, which is the client's if it starts with `> `.
fn follow(exchange: &mut HttpExchange, packet: &str) {
    if let Some(request) = packet.strip_prefix("> ") {
        exchange.receive(window(request.as_bytes())[0], || false);
    } else {
        let mut bytes = packet.as_bytes();
        while !bytes.is_empty() {
            let followed = exchange.send(bytes.len() as u32, || window(bytes));
            bytes = &bytes[followed as usize..];
        }
    }
}

/// Checks that the connection is busy until the last packet, and `expected` after it.
#[track_caller]
fn check(packets: &[&str], expected: ConnectionUse) {
    let mut exchange = HttpExchange::default();
    let (last, earlier) = packets.split_last().unwrap();
    for packet in earlier {
        follow(&mut exchange, packet);
        assert_eq!(exchange.connection_use(), ConnectionUse::BUSY, "{packet}");
    }

    follow(&mut exchange, last);
    assert_eq!(exchange.connection_use(), expected, "{packets:?}");
}

#[test]
fn a_connection_is_idle_after_the_last_byte_of_a_response() {
    let sized = "HTTP/1.0 200 OK\r\ncontent-length:12\r\n\r\n";
    let interim = "HTTP/1.1 100 Continue\r\n\r\n";
    let policy = "x".repeat(6000);
    let long = format!("HTTP/1.1 200 OK\r\nPolicy: {policy}\r\nContent-Length: 1\r\n\r\n.");
    let cases: &[&[&str]] = &[
        &[GET, EMPTY],
        &[GET, sized, "hello, ", "world"],
        &[GET, &long],
        &[GET, "HTTP/1.1 200 OK\r\n", "Content-Length: 0\r\n", "\r\n"],
        &[GET, "HTTP/1.1 204 No Content\r\n\r\n"],
        &[GET, "HTTP/1.1 304 \r\nContent-Length: 7\r\n\r\n"],
        &["> HEAD / HTTP/1.1\r\n\r\n", sized],
        &[GET, CHUNKED_HEAD, "0\r\n\r\n"],
        &[GET, CHUNKED_HEAD, "2\r\n0\n\r\n", "0\r\n", "\r\n"],
        &[
            GET,
            CHUNKED_HEAD,
            "3;a=b\r\n0\r\n\r\n",
            "0\r\nDigest: 1\r\n",
            "\r\n",
        ],
        &["> POST / HTTP/1.1\r\n\r\n", interim, "> body", EMPTY],
        &[GET, &format!("{interim}{EMPTY}")],
        &["the end of a response whose start was missed", GET, EMPTY],
    ];
    for packets in cases {
        check(packets, ConnectionUse::IDLE);
    }
}

#[test]
fn unanswered_requests_streams_and_other_protocols_stay_busy() {
    let upgrade = "HTTP/1.1 101 Switching Protocols\r\nContent-Length: 0\r\n\r\n";
    let interim = "HTTP/1.1 100 Continue\r\nContent-Length: 0\r\n\r\n";
    let cases: &[&[&str]] = &[
        &[GET],
        &[GET, upgrade, "> a masked frame", EMPTY],
        &[GET, CHUNKED_HEAD, "9\r\ndata: 0\n\n\r\n"],
        &[GET, interim, "HTTP/1.1 200 OK\r\n\r\n"],
        &[GET, "HTTP/1.1 200 OK\r\nX-Content-Length: 0\r\n\r\n"],
        &[GET, &format!("{EMPTY}more")],
        &["> GET /a-key-of-redis\r\n", "$-1\r\n"],
        &["SSH-2.0-OpenSSH\r\n", "> SSH-2.0-OpenSSH\r\n"],
    ];
    for packets in cases {
        check(packets, ConnectionUse::BUSY);
    }
}

#[test]
fn the_rest_of_an_answered_request_awaits_no_response() {
    let mut exchange = HttpExchange::default();
    for packet in ["> POST / HTTP/1.1\r\n\r\n", EMPTY, "> {}"] {
        follow(&mut exchange, packet);
    }

    assert_eq!(exchange.connection_use(), ConnectionUse::IDLE);
}

#[test]
fn a_body_is_not_taken_for_the_request_of_a_monitor() {
    let mut exchange = HttpExchange::default();
    follow(&mut exchange, "> POST / HTTP/1.1\r\n\r\n");

    assert_eq!(
        exchange.receive(to_word(b"GET /he"), || false),
        ClientData::Continuation
    );
}

#[test]
fn only_the_time_of_data_counts_for_tls_and_http2_of_an_ingress_controller() {
    for (start, is_ingress, expected) in [
        (TLS_HANDSHAKE, true, ConnectionUse::IDLE),
        (HTTP2_PREFACE, true, ConnectionUse::IDLE),
        (b"SSH-2.0", true, ConnectionUse::BUSY),
        (TLS_HANDSHAKE, false, ConnectionUse::BUSY),
        (HTTP2_PREFACE, false, ConnectionUse::BUSY),
    ] {
        let mut exchange = HttpExchange::default();
        let data = exchange.receive(to_word(start), || is_ingress);
        follow(&mut exchange, "an answer");

        assert_eq!(data, ClientData::Use);
        assert_eq!(exchange.connection_use(), expected, "{start:?}");
    }
}

fn response(body: &str, is_chunked: bool) -> String {
    let len = body.len();
    if is_chunked {
        format!("{CHUNKED_HEAD}{len:x}\r\n{body}\r\n0\r\n\r\n")
    } else {
        format!("HTTP/1.1 200 OK\r\nContent-Length: {len}\r\nA: b\r\n\r\n{body}")
    }
}

proptest! {
    #[test]
    fn no_division_into_packets_ends_a_response_early(
        body in "[a0\r\n]{1,300}",
        is_chunked: bool,
        sizes in prop::collection::vec(1_usize..90, 1..20),
    ) {
        let response = response(&body, is_chunked);
        let mut exchange = HttpExchange::default();
        follow(&mut exchange, GET);

        let mut rest = response.as_str();
        for size in sizes.iter().cycle() {
            prop_assert_eq!(exchange.connection_use(), ConnectionUse::BUSY);
            let (packet, later) = rest.split_at(rest.len().min(*size));
            follow(&mut exchange, packet);
            rest = later;
            if rest.is_empty() {
                break;
            }
        }

        let has_whole_head = response.find("\r\n\r\n").unwrap() + 4 <= sizes[0];
        prop_assert!(!has_whole_head || exchange.connection_use() == ConnectionUse::IDLE);
    }
}
