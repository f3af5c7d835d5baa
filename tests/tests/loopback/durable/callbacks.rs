//! Result callbacks: their content, their durability, and the targets that they must not reach.

use super::*;

fn callback(url: impl std::fmt::Display) -> String {
    format!("X-Callback-Url: {url}\r\n")
}

#[test]
fn callback_has_the_response_and_outlives_a_restart_and_an_outage() -> Result<()> {
    let (backend, dir, is_up) = (
        Backend::start(sized)?,
        Scratch::new("store")?,
        Latch::default(),
    );
    let opened = is_up.clone();
    let receiver = Backend::start(move |_| {
        (
            opened.wait(),
            keep("HTTP/1.1 202 So\r\ncontent-length: 0\r\n\r\n"),
        )
            .1
    })?;
    let url = format!("http://localhost:{}/done", receiver.address.port());
    let gateway = configured(&backend, &dir, json!({"SlimFaas/CallbackUrls": url}))?;
    let mut gateway = gateway
        .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
        .start_ready()?;
    let cases = [(200, 5, "Succeeded"), (404, 200_000, "Failed")];
    let mut calls = Vec::new();
    for (status, bytes, _) in cases {
        let headers = format!(
            "Authorization: Bearer caller\r\n{}",
            callback(format!("{url}/7?a=b"))
        );
        calls.push(store(&gateway, &format!("/{status}/{bytes}"), &headers)?);
    }
    receiver.wait_for_requests(2)?;
    gateway.restart()?;
    is_up.open();
    let received = receiver.wait_for_requests(4)?;
    for (call, (status, bytes, state)) in calls.iter().zip(cases) {
        let request = received[2..]
            .iter()
            .find(|it| it.header("x-call-id") == Some(id_of(call)))
            .context("a callback")?;
        assert_eq!(
            (request.line(), request.body.len()),
            ("POST /done/7?a=b HTTP/1.1", bytes)
        );
        let headers = [
            "x-function-status",
            "slimfaas-call-state",
            "content-type",
            "authorization",
        ]
        .map(|name| request.header(name));
        assert_eq!(
            headers,
            [
                Some(&*status.to_string()),
                Some(state),
                Some("text/x-test"),
                None
            ]
        );
        assert_eq!(gateway.get(format!("{call}/result"))?.body.len(), bytes);
    }
    gateway.wait_for_metric("slimfaas_function_queue_in_flight_items", &[], 0)?;
    assert_eq!(backend.requests().len(), 2);
    Ok(())
}

#[test]
fn dead_letters_show_neither_a_result_nor_the_secret_of_its_callback() -> Result<()> {
    let (backend, receiver, dir) = (
        Backend::start(sized)?,
        Backend::start(sized)?,
        Scratch::new("store")?,
    );
    let url = format!("http://{}/400", receiver.address);
    let gateway = configured(&backend, &dir, json!({"SlimFaas/CallbackUrls": url}))?;
    let gateway = gateway
        .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
        .start_ready()?;
    store(&gateway, "/404/8", &callback(format!("{url}/hush?k=hush")))?;
    let get = |target: String| send(gateway.address, "GET", &target, ADMIN, "");
    for (name, download) in [("f~callbacks", 409), ("f", 200)] {
        eventually("a dead letter", LIMIT, || {
            Ok((queue(&gateway, name)?["Dead"] == 1).then_some(()))
        })?;
        let (own, dotnet) = (
            format!("/async-functions/{name}/dead-letters"),
            format!("/data/dead-letters/{name}/messages"),
        );
        let id = json(&get(own.clone())?)?["DeadLetters"][0]["Id"]
            .as_str()
            .context("an id")?
            .to_owned();
        for target in [
            format!("{own}/{id}"),
            format!("{dotnet}/{id}"),
            dotnet.clone(),
        ] {
            let shown = get(target)?;
            let is_hidden = !shown.text().contains("hush") && !shown.text().contains("rrrrrrrr");
            assert!(shown.status == 200 && is_hidden, "{}", shown.text());
        }
        assert_eq!(get(format!("{dotnet}/{id}/body"))?.status, download);
    }
    Ok(())
}

#[test]
fn callback_to_a_function_has_the_permissions_of_the_caller() -> Result<()> {
    let (backend, receiver, dir) = (
        Backend::start(sized)?,
        Backend::start(sized)?,
        Scratch::new("store")?,
    );
    let gateway = configured(
        &backend,
        &dir,
        json!({"SlimFaas/CallbackUrls": "/function/g,/function/private,/function/none"}),
    )?
    .function(
        "g",
        format!("http://{}", receiver.address),
        &json!({"SlimFaas/PathsStartWithVisibility": "Private:/admin"}),
    )
    .function(
        "private",
        format!("http://{}", receiver.address),
        &json!({"SlimFaas/DefaultVisibility": "Private"}),
    )
    .start_ready()?;
    let unknown = post(&gateway, "/", &callback("/function/none"))?;
    for url in [
        "/function/private",
        "/function/private/x",
        "/function/g/admin",
        "/function/g/%61dmin",
    ] {
        let answer = post(&gateway, "/", &callback(url))?;
        assert_eq!(
            (answer.status, answer.text()),
            (400, unknown.text()),
            "{url}"
        );
    }
    for url in [
        "/function/g/../private",
        "/function/f",
        "/async-functions/f/pause",
    ] {
        assert_eq!(post(&gateway, "/", &callback(url))?.status, 400, "{url}");
    }
    store(&gateway, "/200/3", &callback("/function/g/done"))?;
    assert!(
        receiver
            .wait_for_requests(1)?
            .iter()
            .all(|request| request.target() == "/done" && request.body == b"rrr")
    );
    Ok(())
}

#[test]
fn a_forged_host_makes_no_server_a_receiver() -> Result<()> {
    let backend = Backend::start(sized)?;
    let server = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let prefixes = json!({"SlimFaas/CallbackUrls": "/function/,/hooks/"});
    let gateway = configured(&backend, &dir, prefixes)?
        .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
        .start_ready()?;

    let host = server.address;
    for path in [
        "/function//any?a=b",
        "/function/",
        "/hooks/x",
        "/function/f/x",
    ] {
        let url = callback(format!("http://{host}{path}"));
        let request = format!("POST /async-function/f/ HTTP/1.1\r\nHost: {host}\r\n{url}\r\n");

        let answer = client::request(gateway.address, &request)?;
        assert_eq!(answer.status, 400, "{path}");
    }
    assert_eq!(server.requests(), []);
    Ok(())
}

#[test]
fn callback_reaches_no_forbidden_address_by_literal_or_by_name() -> Result<()> {
    let (backend, secret) = (Backend::start(sized)?, Backend::start(sized)?);
    let port = secret.address.port();
    for (networks, host, expected) in [
        ("public", format!("127.0.0.1:{port}"), None),
        ("0.0.0.0/0,::/0", "169.254.169.254".to_owned(), None),
        ("0.0.0.0/0,::/0", "[::ffff:a9fe:a9fe]".to_owned(), None),
        ("0.0.0.0/0,::/0", format!("0.0.0.0:{port}"), None),
        (
            "public",
            format!("localhost:{port}"),
            Some("the address is not allowed"),
        ),
        (
            "0.0.0.0/0,::/0",
            "2852039166".to_owned(),
            Some("the address is not allowed"),
        ),
        (
            "0.0.0.0/0,::/0",
            format!("localhost:{port}"),
            Some("that of a private function"),
        ),
        (
            "0.0.0.0/0,::/0",
            format!("127.0.0.2:{port}"),
            Some("that of a private function"),
        ),
    ] {
        let (dir, url) = (Scratch::new("store")?, format!("http://{host}/"));
        let gateway = configured(&backend, &dir, json!({"SlimFaas/CallbackUrls": url}))?
            .function(
                "private",
                format!("http://{}", secret.address),
                &json!({"SlimFaas/DefaultVisibility": "Private"}),
            )
            .set("SlimFaas__Queue__CallbackNetworks", networks)
            .start_ready()?;
        let answer = post(&gateway, "/", &callback(&url))?;
        assert_eq!(
            answer.status,
            if expected.is_some() { 202 } else { 400 },
            "{url}"
        );
        if let Some(expected) = expected {
            gateway.wait_for_log(expected).context(url)?;
        }
    }
    assert_eq!(secret.requests(), []);
    Ok(())
}

#[test]
fn callback_follows_no_redirect_and_is_external_to_gateways() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let to = format!(
        "HTTP/1.1 307 So\r\nlocation: http://{}/stolen\r\ncontent-length: 0\r\n\r\n",
        backend.address
    );
    let redirecting = Backend::start(move |_| keep(&to))?;
    let other = Gateway::local_manifest(guide::MANIFEST, &[])?;
    let prefixes = format!("http://{},http://{}", redirecting.address, other.address);
    let gateway = configured(&backend, &dir, json!({"SlimFaas/CallbackUrls": prefixes}))?;
    let gateway = gateway
        .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
        .start_ready()?;
    store(
        &gateway,
        "/",
        &callback(format!("http://{}/", redirecting.address)),
    )?;
    for path in [
        "/function/fibonacci2/echo",
        "/wake-function/fibonacci1",
        "/job/report",
        "/async-functions/fibonacci1/pause",
    ] {
        store(
            &gateway,
            "/",
            &callback(format!("http://{}{path}", other.address)),
        )?;
    }
    eventually("five dead letters", LIMIT, || {
        Ok((queue(&gateway, "f~callbacks")?["Dead"] == 5).then_some(()))
    })?;
    let letters = json(&send(
        gateway.address,
        "GET",
        "/async-functions/f~callbacks/dead-letters",
        ADMIN,
        "",
    )?)?;
    let letters = letters["DeadLetters"].as_array().context("a list")?;
    let mut statuses: Vec<_> = letters
        .iter()
        .filter_map(|letter| letter["Attempts"][0]["Status"].as_u64())
        .collect();
    statuses.sort_unstable();
    assert_eq!(
        (statuses, targets(&backend)),
        (vec![307, 404, 404, 404, 404], vec!["/".to_owned(); 5])
    );
    Ok(())
}

#[test]
fn callback_has_the_whole_trace_context() -> Result<()> {
    let backend = Backend::start(sized)?;
    let receiver = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("store")?;
    let url = format!("http://localhost:{}/done", receiver.address.port());
    let gateway = configured(&backend, &dir, json!({"SlimFaas/CallbackUrls": url}))?
        .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
        .start_ready()?;
    let context = [
        (
            "traceparent",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        ),
        ("tracestate", "vendor=a:b"),
        ("baggage", "tenant=a%20b,user=7"),
        ("x-b3-traceid", "4bf92f3577b34da6a3ce929d0e0e4736"),
    ];
    let lines = context.map(|(name, value)| format!("{name}: {value}\r\n"));
    let oversized = format!("uberctx-large: {}\r\n", "x".repeat(11_000));

    let headers = format!("{oversized}{}{}", lines.concat(), callback(&url));
    store(&gateway, "/200/0", &headers)?;

    for request in receiver.wait_for_requests(1)? {
        for (name, value) in context {
            assert_eq!(request.header(name), Some(value));
        }
        assert_eq!(request.header("uberctx-large"), None);
    }
    Ok(())
}
