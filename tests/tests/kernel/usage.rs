//! The agent reports requests and sessions as use, but not monitors and idle connections.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_model::example::UseState;
use slimfaas_tests::hostile::forge::to_hex;

use super::actor::Actor;
use super::agent::wait;
use super::connections::{CountingNode, POD};
use super::fixture::with_fixture;

const VISIT: &str = "GET /cart HTTP/1.1\r\n\r\n";
const CHECK: &str = "GET /health HTTP/1.1\r\n\r\n";
const SCRAPE: &str = "GET /m HTTP/1.1\r\nX-Prometheus-Scrape-Timeout-Seconds: 9\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const UPGRADED: &str = "HTTP/1.1 101 Switching Protocols\r\n\r\n";

/// Both ends of a connection.
struct Conversation {
    server: Actor,
    client: Actor,
}

impl Conversation {
    fn new(node: &CountingNode, server: &str, client: &str) -> Result<Self> {
        Ok(Self {
            server: node.start(server)?,
            client: node.start(client)?,
        })
    }

    fn open(&mut self, address: &str) -> Result<()> {
        self.server.send(&format!("listen-plainly {address}"))?;
        let port = address.rsplit(':').next().unwrap_or_default();
        ensure!(self.client.send(&format!("connect 127.0.0.2:{port}"))? == "connected");
        self.server.send("accept").map(drop)
    }

    /// Like [`Self::open`], from another address than that of the gateway's pod.
    fn open_from(&mut self, source: &str, port: u16) -> Result<()> {
        self.server.send(&format!("listen-plainly [::]:{port}"))?;
        self.client
            .send(&format!("connect-from {source} 127.0.0.2:{port}"))?;
        self.server.send("accept").map(drop)
    }

    fn ask(&mut self, text: &str) -> Result<()> {
        self.client
            .send(&format!("write {}", to_hex(text.as_bytes())))
            .map(drop)
    }

    fn answer(&mut self, text: &str) -> Result<()> {
        self.server
            .send(&format!("reply {}", to_hex(text.as_bytes())))
            .map(drop)
    }
}

#[test]
fn http_is_use_from_a_request_to_the_end_of_its_response() {
    with_fixture("http_is_use", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut talk = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let mut agent = node.setup.start_agent_with(&[])?;
        talk.open(POD)?;

        let chunks = format!("1a\r\n{:26}\r\n", "").repeat(300) + "3\r\n0\r\n\r\n";
        let stream = format!("{CHUNKED}{chunks}");
        let tiny_chunks = format!("{CHUNKED}{}", "1\r\n.\r\n".repeat(2000));
        for (start, end) in [
            OK.split_at(OK.len() - 1),
            (&stream, "0\r\nDigest: 1\r\n\r\n"),
            (&tiny_chunks, "0\r\n\r\n"),
        ] {
            talk.ask(VISIT)?;
            node.wait_report("the request is use", |report| report.open == 1)?;
            talk.answer(start)?;
            ensure!(
                node.next_report("orders")?.open == 1,
                "idle after {start:?}"
            );
            talk.answer(end)?;
            node.wait_report("the connection is idle", |report| {
                (report.open, report.passive) == (0, 1)
            })?;
        }

        agent.terminate(std::time::Duration::from_secs(60))?;
        talk.ask(VISIT)?;
        talk.answer("HTTP/1.1 101 Switching Protocols\r\n\r\n")?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("the WebSocket is use", |report| report.open == 1)
    });
}

#[test]
fn checks_and_scrapes_do_not_count_on_a_connection_that_visitors_share() {
    with_fixture("checks_and_scrapes", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut talk = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let _agent = node.setup.start_agent_with(&[])?;
        talk.open(POD)?;
        talk.ask(VISIT)?;
        talk.answer(OK)?;
        node.wait_report("the visit is over", |report| {
            report.version > 0 && report.open == 0
        })?;
        let visited = node.next_report("orders")?.version;

        talk.ask(SCRAPE)?;
        talk.answer(OK)?;
        talk.ask(CHECK)?;
        ensure!(node.next_report("orders")?.open == 0, "a slow check is use");
        talk.answer(OK)?;
        ensure!(
            node.next_report("orders")?.version == visited,
            "a monitor is use"
        );

        talk.ask(&CHECK.replace("GET", "POST"))?;
        talk.answer(OK)?;
        node.wait_report("a POST is use", |report| report.version > visited)
    });
}

fn wait_named(node: &CountingNode, state: UseState, request: &str) -> Result<()> {
    node.wait_report(&format!("{request:?} is named"), |report| {
        report.example.as_ref().is_some_and(|example| {
            example.state == state && example.request == request && example.caller == "edge/envoy"
        })
    })
}

#[test]
fn reports_name_polls_and_the_websocket_that_follows_a_page_load() {
    with_fixture("reports_name_polls", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut talk = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let mut agent = node.setup.start_agent_with(&[])?;
        talk.open(POD)?;
        wait_named(&node, UseState::Open, "")?;

        for request in ["GET /poll", "POST /query"] {
            talk.ask(&format!("{request}?key=secret HTTP/1.1\r\n\r\n"))?;
            talk.answer(OK)?;
            wait_named(&node, UseState::Ended, request)?;
        }

        // Without an agent, no slot is freed between these requests.
        agent.terminate(std::time::Duration::from_secs(60))?;
        for _ in 0..30 {
            talk.ask(VISIT)?;
            talk.answer(OK)?;
        }
        talk.ask("GET /socket?key=secret HTTP/1.1\r\n\r\n")?;
        talk.answer(UPGRADED)?;
        talk.ask("a message")?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.next_report("orders")?;
        wait_named(&node, UseState::Open, "GET /socket")?;

        talk.client.send("close")?;
        talk.server.send("close")?;
        wait_named(&node, UseState::Ended, "GET /socket")
    });
}

#[test]
fn a_new_rule_reaches_an_open_websocket_but_not_an_upgrade_to_http2() {
    with_fixture("a_new_rule_reaches", |fixture| {
        let node = CountingNode::new(fixture)?;
        node.setup.api.install("faas", &["faas"]);
        let mut talk = Conversation::new(&node, "faas/web", "edge/envoy")?;
        let _agent = node.setup.start_agent_with(&[])?;
        let wait_open = |what, open| {
            wait(what, || {
                Ok(node
                    .latest_report("web")
                    .is_some_and(|report| report.open == open))
            })
        };
        let mut annotations = json!({"SlimFaas/Group": "staging"});
        node.setup.annotate_namespace("faas", &annotations);
        wait_open("the pod is a member", 0)?;

        talk.open(POD)?;
        talk.ask("GET /socket HTTP/1.1\r\n\r\n")?;
        talk.answer(UPGRADED)?;
        talk.ask("a message")?;
        wait_open("the WebSocket is use", 1)?;

        annotations["SlimFaas/NoWake"] = "Path:/socket".into();
        node.setup.annotate_namespace("faas", &annotations);
        wait_open("the WebSocket is no use", 0)?;

        talk.ask("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        wait_open("HTTP/2 is use", 1)
    });
}

#[test]
fn connections_that_are_older_than_the_membership_keep_their_state() {
    with_fixture("older_than_the_membership", |fixture| {
        let node = CountingNode::new(fixture)?;
        node.setup.api.install("faas", &["faas"]);
        let mut idle = Conversation::new(&node, "faas/web", "edge/envoy")?;
        let mut session = Conversation::new(&node, "faas/web", "tools/psql")?;
        // The connections begin before the agent knows that the namespace is served.
        node.setup.api.fail_requests(Some("subjectaccessreviews"));
        let _agent = node.setup.start_agent_with(&[])?;
        idle.open(POD)?;
        idle.ask(VISIT)?;
        idle.answer(OK)?;
        session.open("0.0.0.0:5432")?;
        session.ask("select 1;")?;
        session.answer("1")?;

        node.setup.api.fail_requests(None);
        node.setup
            .annotate_namespace("faas", &json!({"SlimFaas/Group": "staging"}));

        wait("only the session is use", || {
            let report = node.latest_report("web");
            Ok(report.is_some_and(|report| {
                (report.open, report.passive) == (1, 1) && report.callers[0] == "tools/psql"
            }))
        })
    });
}

#[test]
fn inbound_connections_that_are_older_than_the_agent_count_from_their_next_packet() {
    with_fixture("older_than_the_agent", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut pool = Conversation::new(&node, "shop/orders", "bank/web")?;
        let mut proxy = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let mut outbound = Conversation::new(&node, "bank/db", "shop/orders")?;
        pool.open("[::]:5432")?;
        proxy.open(POD)?;
        outbound.open("127.0.0.2:6379")?;
        let _agent = node.setup.start_agent_with(&[])?;

        for (talk, answer) in [(&mut outbound, "1"), (&mut pool, "1"), (&mut proxy, OK)] {
            talk.ask(VISIT)?;
            talk.answer(answer)?;
        }
        node.wait_report("only the pool is use", |report| {
            (report.open, report.passive) == (1, 1)
        })?;

        pool.client.send("close")?;
        proxy.server.send("close")?;
        node.wait_report("both have ended", |report| {
            (report.open, report.passive) == (0, 0)
        })
    });
}

#[test]
fn silent_connections_that_are_older_than_the_agent_count_until_they_end_or_are_idle() {
    with_fixture("silent_and_older", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut session = Conversation::new(&node, "shop/orders", "tools/psql")?;
        let mut proxy = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        session.open_from("127.0.0.8", 5432)?;
        proxy.open_from("127.0.0.9", 8080)?;

        let mut agent = node.setup.start_agent_with(&[])?;
        node.wait_report("both are use", |report| report.open == 2)?;
        proxy.ask(VISIT)?;
        proxy.answer(OK)?;
        node.wait_report("the proxy is idle", |report| {
            (report.open, report.passive) == (1, 1)
        })?;

        agent.terminate(std::time::Duration::from_secs(60))?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.next_report("orders")?;
        node.wait_report("the next agent finds the session", |report| {
            report.open == 1
        })?;

        // The server keeps its socket.
        session.client.send("close")?;
        node.wait_report("the session has ended", |report| report.open == 0)
    });
}

/// Under `SlimFaas/RelayedCallers`, a reported address keeps the function up for a day.
#[test]
fn a_probe_that_is_older_than_the_agent_names_no_client_but_a_new_connection_does() {
    with_fixture("a_probe_in_progress", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut probe = Conversation::new(&node, "shop/orders", "node/kubelet")?;
        let mut session = Conversation {
            server: node.start("shop/orders")?,
            client: Actor::start(&node.network.name, &fixture.cgroup("outside")?)?,
        };
        probe.open_from("127.0.0.8", 8080)?;

        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("the table has the probe", |report| report.open == 1)?;
        probe.ask(VISIT)?;
        probe.answer(OK)?;
        node.wait_report("the kernel has adopted it", |report| report.passive == 1)?;
        probe.client.send("close")?;

        session.open_from("127.0.0.9", 5432)?;
        node.wait_report("a client is named", |report| !report.addresses.is_empty())?;

        let reports = node.gateway.reports();
        let pods = reports.iter().flat_map(|report| &report.connections);
        let named: BTreeSet<_> = pods.flat_map(|pod| pod.addresses.clone()).collect();
        ensure!(named == [[127, 0, 0, 9].into()].into(), "{named:?}");
        Ok(())
    });
}

#[test]
fn an_idle_connection_hides_no_silent_session_that_is_older_than_the_agent() {
    with_fixture("a_session_beside_a_pool", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut session = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let mut pool = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        session.open_from("127.0.0.9", 5432)?;
        pool.open_from("127.0.0.9", 8080)?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("both are use", |report| report.open == 2)?;

        pool.ask(VISIT)?;
        pool.answer(OK)?;
        node.wait_report("only the session is use", |report| {
            (report.open, report.passive) == (1, 1)
        })?;

        // The kernel adopts the session when the server acknowledges this.
        session.ask("select pg_sleep(600);")?;
        let report = node.next_report("orders")?;
        ensure!((report.open, report.passive) == (1, 1), "{report:?}");
        Ok(())
    });
}

#[test]
fn an_older_session_on_the_nodes_network_counts_by_the_pods_ports() {
    with_fixture("older_on_the_nodes_network", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut session = Conversation::new(&node, "shop/orders", "tools/psql")?;
        let mut undeclared = Conversation::new(&node, "shop/orders", "tools/psql")?;
        let mut other = Conversation::new(&node, "bank/db", "tools/psql")?;
        node.put_pod("shop/orders", |pod| {
            pod["metadata"]["labels"] = json!({"app": "orders"});
            pod["spec"]["hostNetwork"] = true.into();
            pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 5432}]);
        })?;
        session.open_from("127.0.0.8", 5432)?;
        undeclared.open_from("127.0.0.9", 5433)?;
        other.open_from("127.0.0.8", 6379)?;

        let _agent = node.setup.start_agent_with(&[])?;

        node.wait_report("only its own session is use", |report| report.open == 1)?;

        let service = json!({
            "metadata": {"uid": "service", "name": "orders", "namespace": "shop"},
            "spec": {
                "selector": {"app": "orders"}, "clusterIPs": ["127.0.0.3"],
                "ports": [{"port": 5433}],
            },
        });
        node.setup.api.add_object("services", service);
        node.wait_report("the Service's port counts too", |report| report.open == 2)
    });
}

#[test]
fn a_worker_whose_silent_connection_is_older_than_the_agent_is_a_calling_member() {
    with_fixture("a_silent_worker", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut talk = Conversation::new(&node, "shop/orders", "shop/worker")?;
        node.put_pod("shop/worker", |pod| {
            pod["status"]["podIP"] = "127.0.0.8".into();
        })?;
        talk.open_from("127.0.0.8", 6379)?;
        node.setup
            .annotate_namespace("shop", &json!({"SlimFaas/Group": "staging"}));

        let _agent = node.setup.start_agent_with(&[])?;

        node.wait_report("the worker is named, and is no use", |report| {
            (report.open, report.version) == (0, 0) && report.members == ["worker"]
        })
    });
}

#[test]
fn a_restarted_agent_takes_no_counted_connection_for_an_older_one() {
    with_fixture("counted_is_not_older", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut talk = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let mut agent = node.setup.start_agent_with(&[])?;
        // The kernel knows this caller by its tag, and no pod has its address.
        talk.open_from("127.0.0.9", 8080)?;
        talk.ask(VISIT)?;
        talk.answer(OK)?;

        agent.terminate(std::time::Duration::from_secs(60))?;
        let _agent = node.setup.start_agent_with(&[])?;

        for _ in 0..2 {
            let report = node.next_report("orders")?;
            ensure!((report.open, report.passive) == (0, 1), "{report:?}");
        }
        Ok(())
    });
}

#[test]
fn a_websocket_that_its_client_has_closed_is_no_use_but_an_unanswered_request_is() {
    with_fixture("a_closed_websocket", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut socket = Conversation::new(&node, "shop/orders", "edge/envoy")?;
        let mut request = Conversation::new(&node, "shop/orders", "tools/curl")?;
        let _agent = node.setup.start_agent_with(&[])?;
        request.open("0.0.0.0:8081")?;
        request.ask(VISIT)?;
        socket.open(POD)?;
        socket.ask(VISIT)?;
        socket.answer(UPGRADED)?;
        node.wait_report("both are use", |report| report.open == 2)?;

        request.client.send("shut-down")?;
        socket.client.send("shut-down")?;

        node.wait_report("only the request is use", |report| {
            (report.open, report.passive) == (1, 1) && report.callers == ["tools/curl"]
        })
    });
}
