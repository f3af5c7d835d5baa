//! Peers without a key, with another one, and with a changing one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_peer::key::KeySource;
use slimfaas_peer::{CallError, CallKind, NotDone};
use slimfaas_platform::clock;
use slimfaas_platform::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::fixture::{Echo, KEY, Running, bind, echo, run, soon, until};
use crate::paused::without_timers;

async fn call(from: &Running, to: &Running) -> Result<Bytes, CallError> {
    from.call(to.address, CallKind::Raft, "hello").await
}

#[tokio::test]
async fn rejects_another_key_in_both_directions() {
    let one = echo("one", KEY);
    let other = echo("other", &format!("{KEY}!"));

    for (from, to) in [(&one, &other), (&other, &one)] {
        let refused = call(from, to).await;

        let Err(CallError::NotDone(NotDone::Unreachable(why))) = refused else {
            panic!("{refused:?}")
        };
        assert_eq!(
            &*why,
            "the peer does not accept this gateway's key; check that both have the same key file"
        );
        assert_eq!(from.stats.handshakes_failed_outgoing(), 1);
        assert_eq!(to.stats.handshakes_failed_incoming(), 1);
        assert_eq!(to.stats.served(CallKind::Raft), 0);
    }
}

/// Sends `bytes` without a handshake; returns what the peer sends before it closes the connection.
async fn answer(to: &Running, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(to.address).await.expect("connects");
    stream.write_all(bytes).await.expect("writes");

    let mut answer = Vec::new();
    // The connection may be reset.
    tokio::time::timeout_at(soon(), stream.read_to_end(&mut answer))
        .await
        .expect("the peer closes")
        .ok();
    answer
}

fn is_at_most_an_alert(answer: &[u8]) -> bool {
    const ALERT: u8 = 21;
    matches!(answer, [] | [ALERT, _, _, 0, 2, _, _])
}

#[tokio::test]
async fn unauthenticated_connections_get_at_most_an_alert_and_are_closed() {
    let gateway = echo("node", KEY);
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0, 48],
        &[0, 1, 0],
        &[0; 400],
        b"",
        &[0xff, 0xff, 1],
    ] {
        assert!(
            is_at_most_an_alert(&answer(&gateway, bytes).await),
            "{bytes:?}"
        );
    }

    // A complete record that is no ClientHello is rejected without waiting for the handshake timeout.
    let forged = [&[22, 3, 1, 0, 60, 1, 0, 0, 56][..], &[9; 56]].concat();
    assert!(is_at_most_an_alert(
        &without_timers(answer(&gateway, &forged)).await
    ));

    let other = echo("other", KEY);
    assert_eq!(
        call(&other, &gateway).await,
        Ok(Bytes::from_static(b"hello"))
    );
}

#[tokio::test]
async fn unauthenticated_connections_cannot_keep_peers_out() {
    let one = echo("one", KEY);
    let other = echo("other", KEY);
    let mut held = Vec::new();

    without_timers(async {
        for _ in 0..100 {
            held.push(TcpStream::connect(one.address).await.expect("connects"));
        }
        assert_eq!(call(&other, &one).await, Ok(Bytes::from_static(b"hello")));
        assert!(
            one.stats.handshakes_failed_incoming() >= 68,
            "the oldest are evicted"
        );
    })
    .await;

    // The rest is closed by the timeout.
    until("all are closed", || {
        one.stats.handshakes_failed_incoming() == 100
    })
    .await;
}

/// Reload interval of the key file; shorter than in production.
const RELOAD_PERIOD: Duration = Duration::from_millis(50);

fn from_file(name: &str, file: &std::path::Path) -> Running {
    let gateway = bind(name, KeySource::FileEvery(file.to_owned(), RELOAD_PERIOD));
    gateway.register(CallKind::Raft, Arc::new(Echo));
    run(gateway)
}

/// Calls in both directions for several reload periods. The reloads run on this thread, so they
/// cannot lag behind.
async fn check_calls_across_a_reload(one: &Running, two: &Running, step: &str) {
    for _ in 0..20 {
        for (from, to) in [(one, two), (two, one)] {
            assert_eq!(
                call(from, to).await,
                Ok(Bytes::from_static(b"hello")),
                "{step}"
            );
        }
        tokio::time::sleep(RELOAD_PERIOD / 5).await;
    }
}

#[tokio::test]
async fn rotates_keys_without_downtime() {
    let dir = std::env::temp_dir().join(format!("slimfaas-peer-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let files = ["one", "two"].map(|name| dir.join(name));
    let old = KEY.to_owned();
    let new = format!("{KEY}, anew");
    std::fs::write(&files[0], &old).unwrap();
    let one = from_file("one", &files[0]);
    let two = from_file("two", &files[1]);

    // The second gateway has no key yet.
    for (from, to) in [(&one, &two), (&two, &one)] {
        assert!(matches!(call(from, to).await, Err(CallError::NotDone(_))));
    }

    std::fs::write(&files[1], &old).unwrap();
    let end = soon();
    while call(&one, &two).await.is_err() || call(&two, &one).await.is_err() {
        assert!(clock::now() < end, "the new key file was not loaded");
        tokio::time::sleep(RELOAD_PERIOD).await;
    }

    // Gateways get a changed Secret at different times, so calls must work after each step.
    let both = format!("{new}\n{old}");
    for (file, text) in [(0, &both), (1, &both), (1, &new), (0, &new)] {
        // Replaced atomically, as by the kubelet.
        let next = dir.join("next");
        std::fs::write(&next, text).unwrap();
        std::fs::rename(&next, &files[file]).unwrap();
        check_calls_across_a_reload(&one, &two, &format!("file {file} is {text}")).await;
    }

    let late = echo("late", &old);
    let refused = call(&late, &one).await;
    assert!(matches!(refused, Err(CallError::NotDone(_))));

    // An invalid file does not replace the last keys.
    std::fs::write(&files[0], "short").unwrap();
    check_calls_across_a_reload(&one, &two, "file 0 is invalid").await;
    std::fs::remove_dir_all(&dir).unwrap();
}
