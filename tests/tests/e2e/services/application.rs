//! Runs `deploy/examples/services.yaml` behind Traefik, with this machine's programs in place of
//! its images.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::manifests::{deploy, objects};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::{report, tools};

use super::super::cluster::{TIMEOUT, wait};
use super::super::fixture::{Fixture, repository};
use super::super::functions::with_host_directories;
use super::super::pods::PodInfo;
use super::super::tenants::deploy_traefik;
use super::{IDLE, ask, wait_state};

const WORKLOADS: [(&str, &str); 3] = [
    ("deployment", "web"),
    ("statefulset", "postgres"),
    ("deployment", "redis"),
];

/// Does what the entrypoint of PostgreSQL's image does.
const POSTGRES: &str = r#"cd /var/lib/postgresql; echo "$POSTGRES_PASSWORD" > password
[ -d data ] || { rm -rf new; initdb --no-sync -U postgres --pwfile=password -A password new; mv new data; }
echo 'host all all all password' > data/pg_hba.conf
exec postgres -D data -h '*' -k . -c fsync=off"#;

pub(super) fn sleeps_and_wakes(fixture: &Fixture, caller: &PodInfo) -> Result<()> {
    let found = ["traefik", "python-applications", "postgres", "redis-server"].map(tools::find);
    if let Some(Err(missing)) = found.iter().find(|tool| tool.is_err()) {
        skip_or_fail("e2e", "services", missing);
        return Ok(());
    }
    deploy_traefik(fixture, &caller.node)?;
    deploy_example(fixture)?;
    let ingress = fixture.service_address("traefik", 5000)?;
    wait("the application has started once", TIMEOUT, || {
        login(ingress).map(Some)
    })?;
    for (_, name) in WORKLOADS {
        wait_state(fixture, caller, name, "Held")?;
    }

    let postgres = fixture.service_address("postgres", 5432)?;
    ensure!(
        !answers_a_stranger(postgres) && fixture.replicas("statefulset", "postgres")? == 0,
        "a stranger has woken it"
    );
    ensure!(
        ask(fixture, caller, "/function/redis/").is_ok()
            && fixture.replicas("deployment", "redis")? == 0
    );

    let began = Instant::now();
    login(ingress)?;
    for (kind, name) in WORKLOADS {
        ensure!(fixture.replicas(kind, name)? == 1, "{name} is not awake");
    }
    report::line(format_args!(
        "e2e/services: the login woke three workloads in {:.1?}",
        began.elapsed()
    ));
    ensure!(!answers_a_stranger(postgres), "a stranger has reached it");
    Ok(())
}

fn deploy_example(fixture: &Fixture) -> Result<()> {
    let python = tools::find("python-applications")?;
    let interpreter = Command::new(&python)
        .args(["-c", "import sys; print(sys.base_prefix)"])
        .output()?
        .stdout;
    let sources = repository()
        .join("tests/tests/applications")
        .display()
        .to_string();
    let dirs = [str::from_utf8(&interpreter)?.trim(), &sources];
    let bin = |name| {
        Ok::<_, anyhow::Error>(
            tools::find(name)?
                .canonicalize()?
                .with_file_name("")
                .display()
                .to_string(),
        )
    };
    let path = json!({"name": "PATH", "value": format!("{}:{}:/usr/bin", bin("postgres")?, bin("redis-server")?)});
    let on_host = |mut container: Value, command: Value| -> Result<Value> {
        let own_mounts = container["volumeMounts"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        container["command"] = command;
        container["env"] = container["env"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&path])
            .cloned()
            .collect();
        let mut pod = with_host_directories(container, &python, &dirs)?;
        pod["containers"][0]["volumeMounts"]
            .as_array_mut()
            .context("mounts")?
            .extend(own_mounts);
        Ok(pod)
    };
    fixture.kubectl(&[
        "create",
        "secret",
        "generic",
        "postgres",
        "--from-literal=password=secret",
    ])?;
    let mut items = objects(&std::fs::read_to_string(
        deploy().join("examples/services.yaml"),
    )?)?;
    for template in items
        .iter_mut()
        .filter_map(|object| object.pointer_mut("/spec/template"))
    {
        let container = template["spec"]["containers"][0].clone();
        let (command, user) = match container["name"].as_str() {
            Some("django") => (
                json!([python, format!("{sources}/shop.py"), "0.0.0.0", "8000"]),
                0,
            ),
            // PostgreSQL refuses to run as root.
            Some("postgres") => (json!(["sh", "-ec", POSTGRES]), 65_534),
            _ => (
                json!(["redis-server", "--protected-mode", "no", "--save", ""]),
                0,
            ),
        };
        template["spec"] = on_host(container, command)?;
        template["spec"]["containers"][0]["securityContext"]["runAsUser"] = user.into();
        template["metadata"]["annotations"][IDLE] = json!("15");
    }
    fixture.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
}

/// Logs in to the admin site as a browser does, without repeating a request.
fn login(ingress: SocketAddr) -> Result<()> {
    let send = |line: &str, after: Option<&Answer>, body: &str| {
        let cookie = after
            .and_then(|answer| answer.header("set-cookie")?.split(';').next())
            .unwrap_or_default();
        let mut connection = Connection::open_within(ingress, TIMEOUT)?;
        connection.send(format!(
            "{line} HTTP/1.1\r\nhost: shop.example.com\r\ncookie: {cookie}\r\ncontent-length: {}\r\n\
             content-type: application/x-www-form-urlencoded\r\n\r\n{body}",
            body.len()
        ))?;
        connection.answer()
    };
    let form = send("GET /admin/login/", None, "")?;
    let page = form.text();
    let token = page
        .split_once(r#"name="csrfmiddlewaretoken" value=""#)
        .and_then(|(_, rest)| rest.split('"').next());
    let token = token.with_context(|| format!("{} {page}", form.status))?;
    let fields = format!("csrfmiddlewaretoken={token}&username=ada&password=secret&next=/admin/");
    let accepted = send("POST /admin/login/", Some(&form), &fields)?;
    let site = send("GET /admin/", Some(&accepted), "")?;
    ensure!(
        site.text().contains("Site administration"),
        "{} and {}",
        accepted.status,
        site.status
    );
    Ok(())
}

/// Returns whether PostgreSQL answers an SSLRequest of this process, which is outside of the
/// cluster.
fn answers_a_stranger(postgres: SocketAddr) -> bool {
    const WAIT: Duration = Duration::from_secs(3);
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&postgres, WAIT)?;
        stream.set_read_timeout(Some(WAIT))?;
        stream.write_all(&[0, 0, 0, 8, 4, 210, 22, 47])?;
        stream.read_exact(&mut [0])
    };
    exchange().is_ok()
}
