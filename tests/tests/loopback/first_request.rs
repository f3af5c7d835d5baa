//! The requests that wait for a wake: which are repeated, and which get the waiting page.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

use super::client::Connection;
use super::gateway::Gateway;

const LIMIT: Duration = Duration::from_secs(120);

/// Listens once a file exists. It answers the first two requests for `/STATUS/NAME` with that
/// status, and later ones with 200. The body is the number of those requests.
const SERVER: &str = r#"
import collections, http.server, os, socketserver, sys, time
seen = collections.Counter()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        seen[self.path] += 1
        status = self.path.split("/")[1]
        body = str(seen[self.path]).encode()
        self.send_response(int(status) if status.isdigit() and seen[self.path] < 3 else 200)
        self.send_header("content-length", len(body))
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(body)
    do_POST = do_DELETE = do_GET
while not os.path.exists(sys.argv[2]):
    time.sleep(0.1)
socketserver.TCPServer.request_queue_size = 64
socketserver.TCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"#;

/// Starts a gateway whose function listens once `dir` has the file `gate`. It wakes with a backend.
fn start(dir: &Scratch, has_waiting_page: bool) -> Result<Gateway> {
    let script = dir.path().join("server.py");
    std::fs::write(&script, SERVER)?;

    let function = json!({
        "command": [tools::find("python3")?, script, "{port}", dir.path().join("gate")],
        "annotations": {
            "SlimFaas/Function": "true",
            "SlimFaas/Group": "shop",
            "SlimFaas/WaitingPage": has_waiting_page.to_string(),
        },
    });
    let backend = json!({
        "command": ["${SLIMFAAS_EXE}", "example-function"],
        "annotations": {"SlimFaas/Function": "true", "SlimFaas/Group": "shop"},
    });
    Gateway::local(&format!("  app: {function}\n  backend: {backend}\n"))
}

fn send(gateway: &Gateway, line: &str, headers: &str, body: &str) -> Result<Connection> {
    let mut connection = Connection::open_within(gateway.address, LIMIT)?;
    connection.send(format!(
        "{line}\r\nHost: app.localhost\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    ))?;
    Ok(connection)
}

#[test]
fn only_held_requests_that_are_safe_are_repeated() -> Result<()> {
    let dir = Scratch::new("repeats")?;
    let gateway = start(&dir, false)?;

    let mut held = Vec::new();
    for (request, body, expected) in [
        ("GET /502", "", (200, "3")),
        ("GET /503", "", (200, "3")),
        ("GET /504", "", (200, "3")),
        ("GET /500", "", (500, "1")),
        ("GET /503", "query", (503, "1")),
        ("POST /503", "", (503, "1")),
        ("POST /503", "order", (503, "1")),
        ("DELETE /503", "", (503, "1")),
    ] {
        let line = format!("{request}/{} HTTP/1.1", held.len());
        held.push((send(&gateway, &line, "", body)?, line, expected));
    }
    gateway.wait_for_metric("slimfaas_function_requests_waiting", &[], held.len() as u64)?;
    std::fs::write(dir.path().join("gate"), "")?;

    for (mut connection, line, expected) in held {
        let answer = connection.answer()?;
        assert_eq!((answer.status, &*answer.text()), expected, "{line}");
    }
    assert_eq!(gateway.get("/function/app/503/warm")?.status, 503);
    gateway.wait_for_metric("slimfaas_sync_retries_total", &[], 6)
}

#[test]
fn only_a_navigation_gets_the_waiting_page_which_is_no_error() -> Result<()> {
    const FETCH: &str = "Accept: text/html, application/xhtml+xml\r\n";

    let dir = Scratch::new("navigations")?;
    let gateway = start(&dir, true)?;
    let mut fetch = send(&gateway, "GET /503/fetch HTTP/1.1", FETCH, "")?;

    for sign in ["Upgrade-Insecure-Requests: 1", "Sec-Fetch-Mode: navigate"] {
        let headers = format!("{FETCH}{sign}\r\n");
        let page = send(&gateway, "GET / HTTP/1.1", &headers, "")?.answer()?;
        assert_eq!(page.header("slimfaas-state"), Some("starting"), "{sign}");
    }
    std::fs::write(dir.path().join("gate"), "")?;

    assert_eq!(fetch.answer()?.status, 200);
    let errors = gateway.metric("slimfaas_function_requests_total", &["code=\"5xx\""])?;
    assert_eq!(errors, 0);
    Ok(())
}
