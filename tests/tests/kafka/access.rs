//! The connector as each class of caller, for every visibility, against the rule [`may_call`].

use std::collections::BTreeSet;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

use anyhow::{Context, Result};
use slimfaas_tests::access::{CALLERS, Caller, Installation, RULES, Rules, differences, may_call};
use slimfaas_tests::wait::eventually;

use super::broker::{Broker, Connector, RawRecord};
use super::client::Connection;
use super::gateway::loopback;
use super::setup::{LIMIT, outcomes};

/// A way by which a record reaches the function.
#[derive(Clone, Copy, Debug)]
enum Binding {
    InOrder,
    Async,
    Broadcast,
    StoredEvent,
}

const BINDINGS: [Binding; 4] = [
    Binding::InOrder,
    Binding::Async,
    Binding::Broadcast,
    Binding::StoredEvent,
];

impl Binding {
    /// Returns the options of a binding whose consumer group and event type are `case`.
    fn options(self, case: &str) -> String {
        let receiver = match self {
            Self::InOrder => "Deliver=InOrder FunctionName=app Path=/admin",
            Self::Async => "Deliver=Async FunctionName=app Path=/admin",
            Self::Broadcast => "Deliver=Event EventName=broadcast",
            Self::StoredEvent => "Deliver=Event EventName=stored",
        };
        format!("Topic=orders ConsumerGroupId={case} EventType={case} {receiver}")
    }

    fn admits(self, caller: Caller, rules: Rules) -> bool {
        match self {
            Self::InOrder | Self::Async => may_call(caller, rules),
            Self::Broadcast | Self::StoredEvent => may_call(caller, rules.at_root()),
        }
    }

    fn is_stored(self) -> bool {
        matches!(self, Self::Async | Self::StoredEvent)
    }
}

fn case_name(rules: Rules, caller: Caller, binding: Binding) -> String {
    format!("{rules:?}.{caller:?}.{binding:?}")
}

/// Starts a TCP relay that connects to the gateway from the caller's address, which a connector on
/// the loopback network cannot choose.
fn start_relay(caller: Caller, gateway: SocketAddr) -> Result<SocketAddr> {
    let listener = TcpListener::bind(loopback(0))?;
    let address = listener.local_addr()?;

    thread::spawn(move || -> Result<()> {
        loop {
            let (client, _) = listener.accept()?;
            let server = Connection::open_from(caller.address(), gateway)?;
            start_copying(client.try_clone()?, server.stream().try_clone()?);
            start_copying(server.stream().try_clone()?, client);
        }
    });
    Ok(address)
}

fn start_copying(mut from: TcpStream, mut to: TcpStream) {
    thread::spawn(move || {
        // The connection breaks when its connector is killed.
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// Starts a connector with all bindings, in new consumer groups.
fn start_connector(
    broker: &Broker,
    installation: &Installation,
    caller: Caller,
    rules: Rules,
) -> Result<Connector> {
    let relay = start_relay(caller, installation.gateway.address)?;
    let servers = broker.address.to_string();
    let url = format!("http://{relay}");
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("SlimFaas__BaseUrl", &*url),
    ];

    let bindings = BINDINGS.map(|binding| binding.options(&case_name(rules, caller, binding)));
    Connector::start(&options, &bindings.each_ref().map(String::as_str))
}

/// Waits until the gateway has accepted or denied the record of a consumer group.
fn is_accepted(connector: &Connector, group: &str) -> Result<bool> {
    let label = format!("group=\"{group}\"");
    eventually(&format!("a response for {group}"), LIMIT, || {
        if outcomes(connector, group, "delivered")? > 0 {
            return Ok(Some(true));
        }
        let denials = connector.metric("slimfaaskafka_waits_total", &[&label, "status=\"404\""])?;
        Ok((denials > 0).then_some(false))
    })
    .with_context(|| connector.log())
}

#[test]
fn records_follow_the_rule_at_their_intake_and_at_their_delivery() -> Result<()> {
    // These are the strictest rules. The suite `loopback` delivers stored calls and events under the
    // others too.
    const AT_DELIVERY: Rules = Rules::PrivateWithoutWeb;

    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("order")])?;
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;

    let mut failures = Vec::new();
    let mut expected = BTreeSet::new();
    for rules in RULES {
        installation.apply(rules)?;

        let mut connectors = Vec::new();
        for caller in CALLERS {
            // A connector sends neither `Origin` nor `X-Forwarded-For`.
            if matches!(caller, Caller::Page | Caller::NetworkProxy) {
                continue;
            }

            let connector = start_connector(&broker, &installation, caller, rules)?;
            connectors.push((caller, connector));
        }

        for (caller, connector) in connectors {
            for binding in BINDINGS {
                let case = case_name(rules, caller, binding);
                let is_accepted = is_accepted(&connector, &case)?;
                if is_accepted != binding.admits(caller, rules) {
                    failures.push(format!("accepted is {is_accepted}: {case}"));
                }

                let is_denied_later = binding.is_stored() && !binding.admits(caller, AT_DELIVERY);
                if is_accepted && !is_denied_later {
                    expected.insert(case);
                }
            }
        }
    }

    installation.apply(AT_DELIVERY)?;
    installation.administer("POST /async-functions/app/resume")?;
    installation.wait_until_empty("app")?;

    let mut reached = BTreeSet::new();
    for request in installation.backend.requests() {
        reached.insert(request.header("ce-type").context("no type")?.to_owned());
    }
    failures.extend(differences(&reached, &expected));
    assert_eq!(failures, [""; 0]);
    Ok(())
}
