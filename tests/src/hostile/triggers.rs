//! Functions whose scaling triggers try to exhaust a gateway's CPU, memory and connections.

use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use serde_json::{Value, json};

use crate::backend::Backend;
use crate::gateway::Fixed;

/// A server of hostile metrics. The gateway drives the attack by scraping it.
pub struct HostileTriggers(Backend);

impl HostileTriggers {
    /// Starts the server.
    pub fn start() -> Result<Self> {
        let rounds = AtomicUsize::new(0);
        let backend = Backend::raw(move |stream, head| {
            let round = rounds.fetch_add(1, Ordering::Relaxed);
            // The gateway closes most connections early.
            let _ = serve(&stream, head, round);
        })?;
        Ok(Self(backend))
    }

    /// Adds one function `triggers-{attack}` for each attack.
    pub fn add_to<'a>(&self, mut gateway: Fixed<'a>) -> Fixed<'a> {
        let sums = ["sum by(a,b)(m)"; 8].join("+");
        let attacks = [
            ("series", 1, 64, sums.as_str()),
            ("labels", 16, 16, "sum(max_over_time(m[5m]))"),
            ("regex", 1, 64, "m{a=~'.*x.{600}'}"),
            ("silent", 16, 16, "m"),
            ("endless", 1, 1, "m"),
            ("interim", 1, 1, "m"),
        ];

        let base = format!("http://{}", self.0.address);
        for (attack, sources, triggers, query) in attacks {
            let annotations = scaled_by(&format!("{base}/{attack}"), sources, triggers, query);
            gateway = gateway.function(&format!("triggers-{attack}"), &base, &annotations);
        }
        gateway
    }
}

/// Returns the annotations of a function that evaluates `query` each second, in so many triggers on
/// sources at `url`.
pub fn scaled_by(url: &str, sources: usize, triggers: usize, query: &str) -> Value {
    let source_list: Vec<_> = (0..sources)
        .map(|number| json!({"Name": number.to_string(), "Url": url}))
        .collect();
    let trigger_list: Vec<_> = (0..triggers)
        .map(|number| (number % sources).to_string())
        .map(|source| json!({"Source": source, "Query": query, "Threshold": 1e9}))
        .collect();

    let scale = json!({
        "ReplicaMax": 1,
        "ScrapeIntervalMilliseconds": 1000,
        "Sources": source_list,
        "Triggers": trigger_list,
    });
    json!({"SlimFaas/Scale": scale.to_string()})
}

fn serve(mut stream: &TcpStream, head: &str, round: usize) -> io::Result<()> {
    let path = head.split(' ').nth(1).unwrap_or_default();
    match path {
        "/silent" => return io::copy(&mut stream, &mut io::sink()).map(drop),
        "/interim" => loop {
            stream.write_all(&b"HTTP/1.1 100 Continue\r\n\r\n".repeat(1000))?;
        },
        _ => stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n")?,
    }

    let mut body = io::BufWriter::new(stream);
    let long = "x".repeat(60_000);
    match path {
        "/series" => (0..10_000)
            .try_for_each(|number| writeln!(body, "m{{a=\"{number}\",b=\"{number}\"}} 1")),
        "/labels" => {
            (0..130).try_for_each(|number| writeln!(body, "m{{a=\"{round}-{number}-{long}\"}} 1"))
        }
        "/regex" => writeln!(body, "m{{a=\"{long}\"}} 1"),
        "/endless" => io::copy(&mut io::repeat(b'\n'), &mut body).map(drop),
        _ => Ok(()),
    }
}
