//! Each problem has a clear message, and needs no restart once it is solved.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::json;
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::tools;
use slimfaas_tests::wait::{eventually, wait_until};

use super::broker::{Broker, Connector, RawRecord};
use super::recorded::RecordingFunction;
use super::setup::{connector_with, gateway, status, wait_for, wait_for_lag};

const LIMIT: Duration = Duration::from_secs(90);

#[test]
fn problems_are_named_and_recovered_from() -> Result<()> {
    let broker = Broker::prepare()?;
    let function = RecordingFunction::start(0, "")?;
    let (servers, url) = (broker.secure.to_string(), function.url());
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("Kafka__SecurityProtocol", "SASL_PLAINTEXT"),
        ("Kafka__SaslMechanism", "SCRAM-SHA-256"),
        ("Kafka__SaslUsername", "reader"),
        ("Kafka__SaslPassword", "correct"),
        ("SlimFaas__BaseUrl", &url),
    ];
    let binding = "Topic=orders ConsumerGroupId=shop FunctionName=shop Deliver=Async";
    let connector = Connector::start(&options, &[binding])?;
    let logged = |text: &str| {
        eventually(text, LIMIT, || {
            Ok(connector.log().contains(text).then_some(()))
        })
    };

    logged("failed to connect to Kafka: check Kafka__BootstrapServers")?;
    let broker = broker.started()?;
    broker.set_password("reader", "wrong")?;
    logged("Kafka rejects the user or the password")?;
    broker.set_password("reader", "correct")?;
    broker.change_permissions("--add", "reader", ["--group", "shop"])?;
    broker.change_permissions("--add", "reader", ["--topic", "orders"])?;
    logged("the topic does not exist")?;
    broker.create_topic("orders", 2)?;
    let deliver = |from: usize, to: usize| -> Result<()> {
        broker.produce(
            "orders",
            (from..to).map(|number| (number.to_string(), "x".to_owned())),
        )?;
        eventually("all records", LIMIT, || {
            Ok((function.records()? == to).then_some(()))
        })
    };
    deliver(0, 10)?;
    logged("connected to Kafka again")?;

    for (resource, message) in [
        (["--topic", "orders"], "the user may not read the topic"),
        (
            ["--group", "shop"],
            "the user may not use the consumer group",
        ),
    ] {
        broker.change_permissions("--remove", "reader", resource)?;
        logged(message)?;
        broker.change_permissions("--add", "reader", resource)?;
    }
    deliver(10, 20)
}

/// Returns the response of a token endpoint, with an unsigned token that is valid for ten seconds.
fn token_response() -> String {
    let now = chrono::Utc::now().timestamp();
    let header = json!({"alg": "none"});
    let claims = json!({"sub": "service", "iat": now - 1, "exp": now + 10});
    let [header, claims] =
        [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    json!({"access_token": format!("{header}.{claims}."), "token_type": "bearer"}).to_string()
}

#[test]
fn connects_with_oauth_and_renews_its_token() -> Result<()> {
    const SECRET: &str = "the-client-secret";
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("first")])?;

    let credentials = format!("Basic {}", BASE64_STANDARD.encode(format!("shop:{SECRET}")));
    let issuer = Backend::start(move |request| {
        if request.header("authorization") == Some(&credentials) {
            let body = token_response();
            let length = body.len();
            keep(&format!(
                "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\
                 content-length: {length}\r\n\r\n{body}"
            ))
        } else {
            status(401)
        }
    })?;
    let dir = Scratch::new("oauth")?;
    let file = dir.path().join("properties").display().to_string();
    let properties = format!(
        "sasl.oauthbearer.method=oidc\n\
         sasl.oauthbearer.client.id=shop\n\
         sasl.oauthbearer.client.secret={SECRET}\n\
         sasl.oauthbearer.token.endpoint.url=http://{}/token\n",
        issuer.address
    );
    std::fs::write(&file, properties)?;

    let store = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &store, &[])?;
    let servers = broker.secure.to_string();
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("Kafka__SecurityProtocol", "SASL_PLAINTEXT"),
        ("Kafka__SaslMechanism", "OAUTHBEARER"),
        ("Kafka__PropertiesFile", &*file),
    ];
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=Async";
    let connector = connector_with(&broker, &gateway, &options, &[binding])?;
    wait_for_lag(&connector, "g", 0)?;
    wait_for(&backend, b"first")?;

    let tokens = issuer.requests().len();
    wait_until("a renewed token", LIMIT, || {
        Ok(issuer.requests().len() > tokens)
    })?;
    ensure!(!connector.log().contains(SECRET));
    Ok(())
}

#[test]
fn invalid_options_are_reported_at_once() -> Result<()> {
    let dir = Scratch::new("options")?;
    std::fs::write(
        dir.path().join("client"),
        "socket.timeout.ms=soon\nsecurity.protocol=tls\n",
    )?;
    let binding = |field: &str| format!("SlimFaasKafka__Bindings__0__{field}");
    let check = |options: &[(&str, &str)], expected: &[&str]| -> Result<()> {
        let mut command = Command::new(tools::connector_binary()?);
        command
            .env_clear()
            .current_dir(dir.path())
            .envs(options.iter().copied());
        command.envs(
            [("Topic", "t"), ("ConsumerGroupId", "g")]
                .map(|(field, value)| (binding(field), value)),
        );
        let (succeeded, text) = run("connector", &mut command, LIMIT, dir.path())?;
        ensure!(
            !succeeded && expected.iter().all(|part| text.contains(part)),
            "{text}"
        );
        Ok(())
    };
    check(
        &[("Kafka__Bootstrap", "k")],
        &[
            "0__FunctionName: is required",
            "Kafka__Bootstrap: is not an option",
        ],
    )?;
    let function = binding("FunctionName");
    let given = [
        ("Kafka__BootstrapServers", "k:9092"),
        (&*function, "shop"),
        ("Kafka__PropertiesFile", "client"),
    ];
    check(&given, &["socket.timeout.ms: ", "security.protocol: "])
}
