//! `/status-functions-stream`, as browsers and scripts read it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::report::line;

use super::backend::{Backend, keep};
use super::client::{self, Connection, status_of};
use super::dashboard::Fixture;

const ADMIN: &str = "Authorization: Bearer administrator-administrator-1234\r\n";

/// Duration of the measurement for each number of viewers.
const MEASURED: Duration = Duration::from_secs(4);

/// An open stream.
struct Events(Connection);

impl Events {
    fn open(fixture: &Fixture, query: &str, headers: &str) -> Result<(u16, Self)> {
        let mut connection = Connection::open(fixture.gateway.address)?;
        connection.send(format!(
            "GET /status-functions-stream{query} HTTP/1.1\r\nHost: h\r\n{headers}\r\n"
        ))?;
        let head = connection.head()?;
        if status_of(&head)? == 200 {
            assert_eq!(
                client::header(&head, "content-type"),
                Some("text/event-stream")
            );
        }
        Ok((status_of(&head)?, Self(connection)))
    }

    /// The next event with its data as text; `None`: the stream has ended.
    fn next(&mut self) -> Result<Option<(String, String)>> {
        let mut text = String::new();
        loop {
            let event = text
                .split_once("event: ")
                .and_then(|(_, rest)| rest.split_once("\n\n"));
            if let Some((event, data)) = event.and_then(|(event, _)| event.split_once("\ndata: ")) {
                return Ok(Some((event.to_owned(), data.to_owned())));
            }
            let Some(chunk) = self.0.chunk()? else {
                return Ok(None);
            };
            text.push_str(std::str::from_utf8(&chunk)?);
        }
    }
}

#[test]
fn outsiders_see_public_functions_only() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    let (_, mut events) = Events::open(&fixture, "?changes=true", "")?;
    let (event, data) = events.next()?.context("an event")?;
    assert_eq!(event, "state");
    for hidden in ["closed", "127.0.0.1", "slimfaas-0"] {
        assert!(!data.contains(hidden), "{hidden} is in {data}");
    }
    let state: Value = serde_json::from_str(&data)?;
    assert_eq!(
        (&state["Access"], &state["Functions"][0]["Name"]),
        (&"None".into(), &"open".into())
    );
    Ok(())
}

#[test]
fn administrators_follow_changes() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    let (_, mut events) = Events::open(&fixture, "?changes=true", ADMIN)?;
    let (event, data) = events.next()?.context("an event")?;
    let state: Value = serde_json::from_str(&data)?;
    assert_eq!(
        (event.as_str(), state["Functions"].as_array().map(Vec::len)),
        ("state", Some(2))
    );
    let deadline = Instant::now() + Duration::from_secs(60);
    let (mut has_edge, mut omits_unchanged) = (false, false);
    while !(has_edge && omits_unchanged) {
        assert!(
            Instant::now() < deadline,
            "edge: {has_edge}, only the called function: {omits_unchanged}"
        );
        assert_eq!(fixture.gateway.get("/function/open/x")?.status, 200);
        let (event, data) = events.next()?.context("an event")?;
        let changes: Value = serde_json::from_str(&data)?;
        assert_eq!(event, "changes");
        let names = changes["Functions"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|function| &function["Name"]);
        // The other function changes once too, when its first replica count is recorded.
        omits_unchanged |= names.eq(["open"].iter());
        assert!(
            !data.contains(r#""InsideRatio":-"#),
            "the dashboard would show -0 %: {data}"
        );
        has_edge |= changes["Edges"][0]["Source"] == "outside"
            && changes["Edges"][0]["Target"] == "default/open";
    }
    Ok(())
}

/// Each first state takes a new reading, and outsiders cause at most one a second.
#[test]
fn outsiders_cannot_hasten_readings_by_reconnecting() -> Result<()> {
    let fixture = Fixture::start(&[])?;

    let begin = Instant::now();
    for _ in 0..3 {
        let (_, mut events) = Events::open(&fixture, "", "")?;
        events.next()?.context("an event")?;
    }

    // The pauses begin at the end of a reading, so a busy machine only prolongs them.
    assert!(begin.elapsed() >= Duration::from_secs(2));
    Ok(())
}

#[test]
fn has_a_limit_of_clients() -> Result<()> {
    let fixture = Fixture::start(&[("SlimFaas__StatusStream__MaxSseClients", "2")])?;
    let open: Vec<_> = (0..2)
        .map(|_| Events::open(&fixture, "", ""))
        .collect::<Result<_>>()?;
    assert!(open.iter().all(|(status, _)| *status == 200));
    assert_eq!(Events::open(&fixture, "", "")?.0, 429);
    assert_eq!(
        Events::open(&fixture, "", ADMIN)?.0,
        200,
        "people with a token have a limit of their own"
    );
    fixture.gateway.wait_for_metric(
        "slimfaas_budget_refused_total",
        &["budget=\"anonymous_viewers\""],
        1,
    )?;
    Ok(())
}

#[test]
fn ends_when_the_gateway_ends() -> Result<()> {
    // The drain timeout cannot be what ends the stream.
    let mut fixture = Fixture::start(&[("SlimFaas__DrainTimeoutSeconds", "3600")])?;
    let (_, mut events) = Events::open(&fixture, "", "")?;
    assert!(events.next()?.is_some());

    assert_eq!(
        fixture.gateway.terminate()?.code(),
        Some(0),
        "{}",
        fixture.gateway.log()
    );

    while events.next()?.is_some() {}
    Ok(())
}

/// Viewers share one serialized state. The test compares CPU time, which waiting for a busy CPU
/// does not increase.
#[test]
fn hundred_viewers_cost_little_more_than_one() -> Result<()> {
    let backend =
        Backend::start(|_request| keep("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"))?;
    let function = |number| json!({ "Name": format!("f{number:03}"), "Url": format!("http://{}", backend.address) });
    let functions = json!({ "Functions": (0..1000).map(function).collect::<Vec<_>>() }).to_string();
    let fixture = Fixture::start(&[("MOCK_KUBERNETES_FUNCTIONS", &functions)])?;
    let mut costs = Vec::new();
    for count in [0, 1, 100] {
        let mut viewers: Vec<Events> = Vec::new();
        for _ in 0..count {
            let (_, events) = Events::open(&fixture, "?changes=true", ADMIN)?;
            viewers.push(events);
        }
        for events in &mut viewers {
            let (_, state) = events.next()?.context("an event")?;
            assert!(state.contains("f999"), "{} bytes", state.len());
        }
        let (begin, before) = (Instant::now(), fixture.gateway.cpu_time()?);
        let follow = |mut events: Events| {
            move || -> Result<usize> {
                let mut bytes = 0;
                while begin.elapsed() < MEASURED {
                    bytes += events.0.chunk()?.context("the stream goes on")?.len();
                }
                Ok(bytes)
            }
        };
        let followers: Vec<_> = viewers
            .into_iter()
            .map(|events| std::thread::spawn(follow(events)))
            .collect();
        while begin.elapsed() < MEASURED {
            for number in (0..1000).step_by(10) {
                assert_eq!(
                    fixture
                        .gateway
                        .get(format!("/function/f{number:03}/x"))?
                        .status,
                    200
                );
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        let seconds = begin.elapsed().as_secs_f64();
        let cpu = 100.0
            * fixture
                .gateway
                .cpu_time()?
                .saturating_sub(before)
                .as_secs_f64()
            / seconds;
        let read = followers
            .into_iter()
            .map(|follower| follower.join().expect("it does not panic"));
        let bytes = read.sum::<Result<usize>>()? as f64 / seconds / f64::from(count.max(1));
        line(format!(
            "{count} viewers: {cpu:.1} % of a core, {:.1} KiB/s each",
            bytes / 1024.0
        ));
        costs.push(cpu);
    }
    // A state for each viewer and second would take far more than a core.
    assert!(costs[2] < costs[1] + 50.0, "{costs:?}");
    Ok(())
}
