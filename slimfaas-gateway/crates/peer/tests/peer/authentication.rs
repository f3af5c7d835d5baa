//! Peers without a key, with another one, and with a changing one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_peer::key::KeySource;
use slimfaas_peer::{CallError, CallKind, NotDone};
use slimfaas_runtime::clock;
use slimfaas_runtime::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::nodes::{Echo, KEY, Running, bind, echo, run, soon, until};

async fn call(from: &Running, to: &Running) -> Result<Bytes, CallError> {
    from.client.call(to.address, CallKind::Raft, Bytes::from_static(b"hello"), soon()).await
}

#[tokio::test]
async fn rejects_another_key_in_both_directions() {
    let (one, other) = (echo("one", KEY), echo("other", &format!("{KEY}!")));
    for (from, to) in [(&one, &other), (&other, &one)] {
        let refused = call(from, to).await;
        let Err(CallError::NotDone(NotDone::Unreachable(why))) = refused else { panic!("{refused:?}") };
        assert_eq!(&*why, "the peer does not accept this node's key; check that both have the same key file");
        assert_eq!(from.stats.handshakes_failed_outgoing.load(Ordering::Relaxed), 1);
        assert_eq!(to.stats.handshakes_failed_incoming.load(Ordering::Relaxed), 1);
        assert_eq!(to.stats.served[1].load(Ordering::Relaxed), 0);
    }
}

/// Sends `bytes` without a handshake; returns the reply and the time until the connection is closed.
async fn answer(to: &Running, bytes: &[u8]) -> (Vec<u8>, Duration) {
    let mut stream = TcpStream::connect(to.address).await.expect("connects");
    stream.write_all(bytes).await.expect("writes");
    let began = clock::now();
    let mut answer = Vec::new();
    // The connection may be reset.
    stream.read_to_end(&mut answer).await.ok();
    (answer, began.elapsed())
}

#[tokio::test]
async fn unauthenticated_connections_get_no_reply_and_are_closed() {
    let node = echo("node", KEY);
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0, 48], &[0, 1, 0], &[0; 400], b"", &[0xff, 0xff, 1]] {
        let (answer, took) = answer(&node, bytes).await;
        assert_eq!(answer, b"", "{bytes:?}");
        assert!(took < Duration::from_secs(8), "{bytes:?}: {took:?}");
    }
    // A complete first message, made without the key.
    let (answer, took) = answer(&node, &[&[0, 60][..], &[9; 60]].concat()).await;
    assert_eq!(answer, b"");
    assert!(took < Duration::from_secs(2), "refused at once: {took:?}");
    let other = echo("other", KEY);
    assert_eq!(call(&other, &node).await, Ok(Bytes::from_static(b"hello")));
}

#[tokio::test]
async fn unauthenticated_connections_cannot_keep_peers_out() {
    let (one, other) = (echo("one", KEY), echo("other", KEY));
    let mut held = Vec::new();
    for _ in 0..100 {
        held.push(TcpStream::connect(one.address).await.expect("connects"));
    }
    let began = clock::now();
    assert_eq!(call(&other, &one).await, Ok(Bytes::from_static(b"hello")));
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    until("the oldest are closed", || one.stats.handshakes_failed_incoming.load(Ordering::Relaxed) >= 68).await;
    // The rest is closed by the timeout.
    until("all are closed", || one.stats.handshakes_failed_incoming.load(Ordering::Relaxed) == 100).await;
}

/// Reloads the file more often than in production.
const LOOK_EVERY: Duration = Duration::from_millis(50);

fn from_file(name: &str, file: &std::path::Path) -> Running {
    let node = bind(name, KeySource::FileEvery(file.to_owned(), LOOK_EVERY));
    node.register(CallKind::Raft, Arc::new(Echo));
    run(node)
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
        assert!(call(from, to).await.is_err_and(|error| error.is_repeatable()), "one of them has no key yet");
    }
    std::fs::write(&files[1], &old).unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let hello = Ok(Bytes::from_static(b"hello"));
    // Gateways get a changed Secret at different times, so calls must work after each step.
    let both = format!("{new}\n{old}");
    for (file, text) in [(0, &both), (1, &both), (1, &new), (0, &new)] {
        // Replaced atomically, as by the kubelet.
        let next = dir.join("next");
        std::fs::write(&next, text).unwrap();
        std::fs::rename(&next, &files[file]).unwrap();
        let end = clock::now() + Duration::from_millis(300);
        while clock::now() < end {
            for (from, to) in [(&one, &two), (&two, &one)] {
                assert_eq!(call(from, to).await, hello, "file {file} is {text}");
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let late = echo("late", &old);
    assert!(call(&late, &one).await.is_err_and(|error| error.is_repeatable()));
    // An invalid file does not replace the last keys.
    std::fs::write(&files[0], "short").unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(call(&two, &one).await, hello);
    std::fs::remove_dir_all(&dir).unwrap();
}
