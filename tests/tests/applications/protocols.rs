//! Applications with clients of their own.

use anyhow::{Result, ensure};
use serde_json::json;

use super::site::{Application, source, tool};

#[test]
fn a_generated_grpc_stub_makes_all_kinds_of_call() -> Result<()> {
    let Some(mut app) = Application::new()? else {
        return Ok(());
    };
    app.annotations = json!({"SlimFaas/AppProtocol": "h2c"});
    app.options = &[("SlimFaas__Limits__BodyRateGraceSeconds", "1")];
    let (protos, outputs) = (
        format!("-I{}", source("")),
        ["--python_out=.", "--grpc_python_out=."],
    );
    app.run(
        &[
            &[
                app.python(),
                "-m",
                "grpc_tools.protoc",
                &protos,
                "counter.proto",
            ],
            &outputs[..],
        ]
        .concat(),
    )?;
    app.check(&[app.python(), &source("counter.py"), "{port}"], |site| {
        app.client("counter", site)
    })
}

#[test]
fn socket_io_sessions_stay_with_their_replica() -> Result<()> {
    let Some(mut app) = Application::new()? else {
        return Ok(());
    };
    app.annotations = json!({"SlimFaas/SessionAffinity": "Cookie"});
    app.check(
        &[app.python(), &source("chat.py"), "{port}", "127.0.0.1"],
        |site| app.client("chat", site),
    )
}

#[test]
fn mcp_sessions_stay_with_their_replica() -> Result<()> {
    let Some(mut app) = Application::new()? else {
        return Ok(());
    };
    app.annotations = json!({"SlimFaas/SessionAffinity": "Header:Mcp-Session-Id"});
    app.check(
        &[app.python(), &source("tools.py"), "{port}", "127.0.0.1"],
        |site| app.client("tools", site),
    )
}

#[test]
fn jupyter_runs_a_cell() -> Result<()> {
    let Some(mut app) = Application::new()? else {
        return Ok(());
    };
    app.annotations = json!({"SlimFaas/SessionAffinity": "Cookie"});
    let options = [
        "--port={port}",
        "--ip=127.0.0.1",
        "--allow-root",
        "--IdentityProvider.token=secret",
        "--ServerApp.allow_remote_access=True",
        "--MappingKernelManager.kernel_info_timeout=240",
    ];
    app.check(
        &[&[app.python(), "-m", "jupyter_server"], &options[..]].concat(),
        |site| app.client("notebook", site),
    )
}

#[test]
fn nginx_serves_directories_ranges_and_webdav() -> Result<()> {
    const START: &str = r#"
echo "daemon off; master_process off; pid $1.pid; events {} http {
  client_body_temp_path body$1; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .; access_log off;
  server { listen 127.0.0.1:$1; root www; dav_methods PUT MKCOL; } }" > $1.conf
exec "$0" -e stderr -p . -c $1.conf"#;
    let (Some(app), Some(nginx)) = (Application::new()?, tool("nginx")) else {
        return Ok(());
    };
    std::fs::create_dir_all(app.dir.path().join("www/docs"))?;
    std::fs::write(app.dir.path().join("www/docs/index.html"), "manual")?;
    app.check(
        &["/bin/sh", "-c", START, &nginx.to_string_lossy(), "{port}"],
        |site| app.client("files", site),
    )
}

#[test]
fn prometheus_answers_promtool() -> Result<()> {
    let (Some(mut app), Some(server), Some(client)) =
        (Application::new()?, tool("prometheus"), tool("promtool"))
    else {
        return Ok(());
    };
    app.health = json!({"path": "/-/ready"});
    let options = [
        "--config.file=/dev/null",
        "--storage.tsdb.path=data{port}",
        "--web.listen-address=127.0.0.1:{port}",
    ];
    app.check(
        &[&[&*server.to_string_lossy()], &options[..]].concat(),
        |site| {
            // Go does not resolve names below `localhost`.
            let proxy = format!("HTTP_PROXY=http://127.0.0.1:{}", site.port);
            let output = app.run(&[
                &proxy,
                &client.to_string_lossy(),
                "query",
                "instant",
                &site.url(""),
                "vector(6 * 7)",
            ])?;
            ensure!(output.contains("=> 42"), "{output}");
            // The gateway has a route of this name too.
            let request = format!(
                "GET /metrics HTTP/1.1\r\nHost: {}\r\n\r\n",
                super::site::HOST
            );
            let metrics =
                slimfaas_tests::http1::request(([127, 0, 0, 1], site.port).into(), &request)?
                    .text();
            ensure!(metrics.contains("prometheus_build_info"), "{metrics:.500}");
            Ok(())
        },
    )
}
