//! Each limit of events at its value, and one past it.

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::super::backend::{Backend, ok};
use super::super::client::{self, Connection};
use super::super::gateway::{Fixed, Gateway};
use super::{
    CLOUD_EVENT, LIMIT, annotations, counted, deliveries, gateway, outcomes, publish, subscriber,
};

/// Events of one publisher that a subscriber may be behind: eight ninths of its 272.
const PUBLISHER_SHARE: u64 = 242;

fn publish_async(gateway: &Gateway, body: &[u8]) -> Result<u16> {
    Ok(publish(
        gateway,
        "/publish-event/reload",
        "Prefer: respond-async\r\n",
        body,
    )?
    .status)
}

#[test]
fn limits_body_size() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = gateway(backend.address, &subscriber())
        .set("SlimFaas__Events__BodyBytes", 100_000)
        .start()?;
    for (length, status) in [(100_000, 204), (100_001, 413)] {
        let answer = publish(&gateway, "/publish-event/reload", "", &vec![b'x'; length])?;
        assert_eq!(answer.status, status, "{length}");
        let mut connection = Connection::open(gateway.address)?;
        let chunk = "x".repeat(length);
        connection.send(
            "POST /publish-event/reload HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n",
        )?;
        // The refusal may come before the last byte.
        let _sent = connection.send(format!("{length:x}\r\n{chunk}\r\n0\r\n\r\n"));
        assert_eq!(connection.answer()?.status, status, "{length} in chunks");
    }
    gateway.wait_for_metric(
        "slimfaas_rejections_total",
        &[r#"reason="body-too-large""#],
        2,
    )?;
    Ok(())
}

#[test]
fn limits_size_of_structured_events() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = gateway(backend.address, &subscriber()).start()?;
    let structured = "Content-Type: application/cloudevents+json\r\n";
    let length: usize = 16 << 20;
    let head = r#"{"specversion":"1.0","id":"1","source":"/","type":"reload","data":""#;
    let event = format!("{head}{}\"}}", "x".repeat(length - head.len() - 2));
    let largest = publish(&gateway, "/events", structured, event.as_bytes())?;
    assert_eq!(largest.status, 204);

    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "POST /events HTTP/1.1\r\nHost: h\r\n{structured}Content-Length: {}\r\n\r\n",
        length + 1
    ))?;
    assert_eq!(connection.answer()?.status, 413);
    Ok(())
}

#[test]
fn limits_concurrent_events() -> Result<()> {
    let (backend, latch) = Backend::blocked()?;
    let gateway = gateway(backend.address, &subscriber())
        .set("SlimFaas__Events__AtOnce", 3)
        .start()?;
    for _ in 0..3 {
        assert_eq!(publish_async(&gateway, b"x")?, 202);
    }
    gateway.wait_for_metric("slimfaas_events_in_progress", &[], 3)?;
    for (target, headers) in [("/publish-event/reload", ""), ("/events", CLOUD_EVENT)] {
        let refused = publish(&gateway, target, headers, b"x")?;
        assert_eq!(
            (refused.status, refused.header("retry-after")),
            (429, Some("1"))
        );
        assert!(
            refused.text().contains("urn:slimfaas:problem:events-full"),
            "{}",
            refused.text()
        );
    }
    latch.open();
    gateway.wait_for_metric("slimfaas_events_in_progress", &[], 0)?;
    assert_eq!(
        publish(&gateway, "/publish-event/reload", "", b"x")?.status,
        204
    );
    assert_eq!(counted(&gateway, "delivered")?, 4);
    Ok(())
}

#[test]
fn limits_bytes_in_body_files() -> Result<()> {
    let ((backend, latch), dir) = (Backend::blocked()?, Scratch::new("store")?);
    let gateway = gateway(backend.address, &subscriber())
        .set("SlimFaas__Store__Directory", dir.path().display())
        // One client may use half of this budget.
        .set("SlimFaas__Events__FileBytes", 400_000)
        .start()?;
    assert_eq!(publish_async(&gateway, &vec![b'x'; 100_000])?, 202);
    assert_eq!(publish_async(&gateway, &vec![b'x'; 100_000])?, 202);
    gateway.wait_for_metric("slimfaas_event_body_file_bytes", &[], 200_000)?;
    assert_eq!(std::fs::read_dir(dir.path().join("events"))?.count(), 2);
    let refused = publish(&gateway, "/publish-event/reload", "", &vec![b'x'; 65_537])?;
    assert_eq!(refused.status, 429);
    assert!(
        refused.text().contains("bytes of bodies in files"),
        "{}",
        refused.text()
    );
    // A small one needs no file.
    assert_eq!(publish_async(&gateway, &vec![b'x'; 65_536])?, 202);
    latch.open();
    gateway.wait_for_metric("slimfaas_event_body_file_bytes", &[], 0)?;
    eventually("the files are removed", LIMIT, || {
        Ok((std::fs::read_dir(dir.path().join("events"))?.count() == 0).then_some(()))
    })
}

#[test]
fn rejects_large_events_on_a_full_disk() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = gateway(backend.address, &subscriber())
        .set("SlimFaas__Queue__DiskReserveBytes", "1024TiB")
        .start()?;
    assert_eq!(
        publish(&gateway, "/publish-event/reload", "", &[b'x'; 65_536])?.status,
        204
    );
    assert_eq!(
        publish(&gateway, "/publish-event/reload", "", &[b'x'; 65_537])?.status,
        507
    );
    Ok(())
}

/// 14 deliveries of one publisher run concurrently and the rest wait, for longer than a call would.
/// Further events are rejected, and reach no subscriber.
#[test]
fn limits_deliveries_per_replica() -> Result<()> {
    let (blocked, latch) = Backend::blocked()?;
    let other = Backend::start(|_| ok("done"))?;
    let gateway = gateway(blocked.address, &subscriber())
        .function("g", format!("http://{}", other.address), &subscriber())
        .set("SlimFaas__Limits__SlotTimeoutSeconds", 0)
        .start()?;
    for number in 0..500 {
        let status = publish_async(&gateway, number.to_string().as_bytes())?;
        assert_eq!(status, if number < PUBLISHER_SHARE { 202 } else { 429 });
    }
    gateway.wait_for_log("subscriber is too far behind")?;
    // Events are delivered in order, so the other subscriber receives them all.
    eventually("the other subscriber", LIMIT, || {
        Ok((counted(&gateway, "delivered")? == PUBLISHER_SHARE).then_some(()))
    })?;
    assert_eq!(blocked.wait_for_requests(14)?.len(), 14);
    gateway.wait_for_metric(
        "slimfaas_event_deliveries_in_progress",
        &[],
        PUBLISHER_SHARE,
    )?;
    // Event deliveries do not delay synchronous calls of the function.
    let call = std::thread::scope(|scope| {
        let call = scope.spawn(|| client::get(gateway.address, "/function/f/direct"));
        let arrived = blocked.wait_for_requests(15);
        latch.open();
        arrived?;
        call.join().expect("the call does not panic")
    })?;
    assert_eq!(call.status, 200);
    eventually("all are delivered", LIMIT, || {
        Ok((counted(&gateway, "delivered")? == 2 * PUBLISHER_SHARE).then_some(()))
    })?;
    assert_eq!(
        (
            blocked.requests().len() as u64,
            other.requests().len() as u64
        ),
        (PUBLISHER_SHARE + 1, PUBLISHER_SHARE)
    );
    Ok(())
}

/// Subscribers are asked in the order of their names, so `a` has taken each event that `f` rejects.
#[test]
fn a_rejected_event_leaves_the_backlogs_that_it_has_entered() -> Result<()> {
    let (blocked, _latch) = Backend::blocked()?;
    let healthy = Backend::start(|_| ok("done"))?;
    let policy = json!({"HttpTimeout": 3600, "TimeoutRetries": []});
    let both = annotations("reload,own", &policy);
    let gateway = gateway(blocked.address, &subscriber())
        .function("a", format!("http://{}", healthy.address), &both)
        .start()?;
    for _ in 0..PUBLISHER_SHARE {
        assert_eq!(publish_async(&gateway, b"x")?, 202);
    }
    eventually("the healthy subscriber has caught up", LIMIT, || {
        Ok((counted(&gateway, "delivered")? == PUBLISHER_SHARE).then_some(()))
    })?;

    for _ in 0..PUBLISHER_SHARE {
        assert_eq!(publish_async(&gateway, b"x")?, 429);
    }

    let accepted = publish(&gateway, "/publish-event/own", "", b"x")?;
    assert_eq!(accepted.status, 204);
    assert_eq!(healthy.requests().len() as u64, PUBLISHER_SHARE + 1);
    Ok(())
}

#[test]
fn events_skip_a_hanging_subscriber_whose_backlog_is_full() -> Result<()> {
    let (hanging, _latch) = Backend::blocked()?;
    let other = Backend::start(|_| ok("done"))?;
    // The events stay in the backlog while they wait for their retry.
    let policy = json!({"HttpTimeout": 1, "TimeoutRetries": [3600]});
    let gateway = gateway(hanging.address, &annotations("reload,own", &policy))
        .function("g", format!("http://{}", other.address), &subscriber())
        .start()?;
    for _ in 0..PUBLISHER_SHARE {
        assert_eq!(publish_async(&gateway, b"x")?, 202);
    }

    eventually("the first timeout ends the rejections", LIMIT, || {
        Ok((publish_async(&gateway, b"x")? == 202).then_some(()))
    })?;
    let reports = deliveries(&gateway, "/publish-event/reload", "", b"x")?;
    assert_eq!(outcomes(&reports), ["timed-out", "delivered"]);
    assert_eq!(reports[0]["Attempts"], 0);
    assert_eq!(reports[0]["Transient"], true);

    // An event that no other subscriber would get stays with its publisher.
    let rejected = publish(&gateway, "/publish-event/own", "", b"x")?;
    assert_eq!(rejected.status, 429);
    Ok(())
}

#[test]
fn limits_the_backlog_of_an_external_subscriber() -> Result<()> {
    let (blocked, latch) = Backend::blocked()?;
    let gateway = Fixed::at(blocked.address)
        .set(
            "SLIMFAAS_SUBSCRIBE_EVENTS",
            format!("reload=>http://{}", blocked.address),
        )
        .start()?;

    for _ in 0..PUBLISHER_SHARE {
        let accepted = publish(
            &gateway,
            "/publish-event/reload",
            "Prefer: respond-async\r\n",
            b"x",
        )?;
        assert_eq!(accepted.status, 202);
        assert_eq!(accepted.header("slimfaas-durable"), Some("false"));
    }
    assert_eq!(publish_async(&gateway, b"x")?, 429);

    latch.open();
    blocked.wait_for_requests(usize::try_from(PUBLISHER_SHARE)?)?;
    Ok(())
}

#[test]
fn limits_concurrent_deliveries() -> Result<()> {
    let subscribers = (0..4)
        .map(|_| Backend::blocked())
        .collect::<Result<Vec<_>>>()?;
    let mut fixed = gateway(subscribers[0].0.address, &subscriber());
    for (number, (backend, _)) in subscribers.iter().enumerate().skip(1) {
        fixed = fixed.function(
            &format!("f{number}"),
            format!("http://{}", backend.address),
            &subscriber(),
        );
    }
    let gateway = fixed.set("SlimFaas__Events__Deliveries", 3).start()?;
    assert_eq!(publish_async(&gateway, b"x")?, 202);
    let arrived = || {
        subscribers
            .iter()
            .map(|(backend, _)| backend.requests().len())
            .sum::<usize>()
    };
    eventually("three deliveries", LIMIT, || {
        Ok((arrived() == 3).then_some(()))
    })?;
    // A fourth delivery would have started together with the others; a slow machine cannot fail
    // this check.
    std::thread::sleep(std::time::Duration::from_millis(200));
    assert_eq!(arrived(), 3);
    subscribers.iter().for_each(|(_, latch)| latch.open());
    eventually("the fourth", LIMIT, || {
        Ok((counted(&gateway, "delivered")? == 4).then_some(()))
    })
}

/// Starts a gateway with a subscriber that never becomes ready; events wait `timeout_secs` for it.
fn never_ready(timeout_secs: u32) -> Result<Gateway> {
    Gateway::local(&format!(
        r#"
  never:
    command: [/bin/sleep, "3600"]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/SubscribeEvents: reload
      SlimFaas/WakeOnEvent: "true"
      SlimFaas/Configuration: '{{"DefaultPublish":{{"HttpTimeout":{timeout_secs}}}}}'
"#
    ))
}

/// Publishes a publisher's share of events. They use one connection, because local mode searches
/// `/proc` for the caller of each connection.
fn fill_share(gateway: &Gateway) -> Result<()> {
    let mut connection = Connection::open(gateway.address)?;
    for _ in 0..PUBLISHER_SHARE {
        connection.send(
            "POST /publish-event/reload HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\n\
             Prefer: respond-async\r\n\r\nx",
        )?;
        assert_eq!(connection.answer()?.status, 202);
    }
    Ok(())
}

/// A limited number of events wait for one function, so that it cannot exhaust the limit that all events
/// share.
#[test]
fn limits_events_that_wait_for_a_start() -> Result<()> {
    let gateway = never_ready(3600)?;
    fill_share(&gateway)?;
    gateway.wait_for_metric(
        "slimfaas_event_deliveries_in_progress",
        &[],
        PUBLISHER_SHARE,
    )?;
    assert_eq!(publish_async(&gateway, b"x")?, 429);
    Ok(())
}

#[test]
fn events_that_wait_for_a_start_time_out() -> Result<()> {
    let gateway = never_ready(1)?;
    fill_share(&gateway)?;
    eventually("all have timed out", LIMIT, || {
        Ok((counted(&gateway, "not-woken")? == PUBLISHER_SHARE).then_some(()))
    })
}

#[test]
fn events_that_wait_for_a_start_leave_room_for_calls() -> Result<()> {
    let functions = r#"
  never:
    command: [/bin/sleep, "3600"]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/SubscribeEvents: reload
      SlimFaas/WakeOnEvent: "true"
      SlimFaas/Configuration: '{"DefaultPublish":{"HttpTimeout":3600},"DefaultSync":{"HttpTimeout":1}}'
"#;
    let limit = ("SlimFaas__Limits__WaitingPerFunction", "100");
    let gateway = Gateway::local_with(functions, &[limit])?;
    fill_share(&gateway)?;
    gateway.wait_for_metric("slimfaas_function_requests_waiting", &[], PUBLISHER_SHARE)?;

    let problem = gateway.get("/function/never/")?.text();

    assert!(problem.contains("wake-timeout"), "{problem}");
    Ok(())
}
