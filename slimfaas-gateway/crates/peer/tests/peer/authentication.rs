//! Peers without a key, with another one, and with a changing one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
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
    from.client
        .call(
            to.address,
            CallKind::Raft,
            Bytes::from_static(b"hello"),
            soon(),
        )
        .await
}

#[tokio::test]
async fn rejects_another_key_in_both_directions() {
    let (one, other) = (echo("one", KEY), echo("other", &format!("{KEY}!")));
    for (from, to) in [(&one, &other), (&other, &one)] {
        let refused = call(from, to).await;
        let Err(CallError::NotDone(NotDone::Unreachable(why))) = refused else {
            panic!("{refused:?}")
        };
        assert_eq!(
            &*why,
            "the peer does not accept this gateway's key; check that both have the same key file"
        );
        assert_eq!(
            from.stats
                .handshakes_failed_outgoing
                .load(Ordering::Relaxed),
            1
        );
        assert_eq!(
            to.stats.handshakes_failed_incoming.load(Ordering::Relaxed),
            1
        );
        assert_eq!(to.stats.served[1].load(Ordering::Relaxed), 0);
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

#[tokio::test]
async fn unauthenticated_connections_get_no_reply_and_are_closed() {
    let gateway = echo("node", KEY);
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0, 48],
        &[0, 1, 0],
        &[0; 400],
        b"",
        &[0xff, 0xff, 1],
    ] {
        assert_eq!(answer(&gateway, bytes).await, b"", "{bytes:?}");
    }
    // A complete first message, made without the key, is rejected without waiting for the handshake
    // timeout.
    assert_eq!(
        without_timers(answer(&gateway, &[&[0, 60][..], &[9; 60]].concat())).await,
        b""
    );
    let other = echo("other", KEY);
    assert_eq!(
        call(&other, &gateway).await,
        Ok(Bytes::from_static(b"hello"))
    );
}

#[tokio::test]
async fn unauthenticated_connections_cannot_keep_peers_out() {
    let (one, other) = (echo("one", KEY), echo("other", KEY));
    let mut held = Vec::new();
    without_timers(async {
        for _ in 0..100 {
            held.push(TcpStream::connect(one.address).await.expect("connects"));
        }
        assert_eq!(call(&other, &one).await, Ok(Bytes::from_static(b"hello")));
        assert!(
            one.stats.handshakes_failed_incoming.load(Ordering::Relaxed) >= 68,
            "the oldest are evicted"
        );
    })
    .await;
    // The rest is closed by the timeout.
    until("all are closed", || {
        one.stats.handshakes_failed_incoming.load(Ordering::Relaxed) == 100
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
    let (old, new) = (KEY.to_owned(), format!("{KEY}, anew"));
    std::fs::write(&files[0], &old).unwrap();
    let [one, two] = [from_file("one", &files[0]), from_file("two", &files[1])];
    for (from, to) in [(&one, &two), (&two, &one)] {
        assert!(
            call(from, to)
                .await
                .is_err_and(|error| matches!(error, CallError::NotDone(_))),
            "one of them has no key yet"
        );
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
    assert!(
        call(&late, &one)
            .await
            .is_err_and(|error| matches!(error, CallError::NotDone(_)))
    );
    // An invalid file does not replace the last keys.
    std::fs::write(&files[0], "short").unwrap();
    check_calls_across_a_reload(&one, &two, "file 0 is invalid").await;
    std::fs::remove_dir_all(&dir).unwrap();
}
