//! A process that kernel tests put into a cgroup and a network namespace. It reads one command per
//! line from stdin, and prints one line for each: the result, or `error` and the reason.
#![expect(
    clippy::disallowed_methods,
    reason = "the suites stand outside of the gateway: they own their environment, \
              clock and sockets"
)]

use std::io::{self, BufRead, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use slimfaas_platform::net::socket_options::{keep_syns, kernel_caller};
use slimfaas_tests::hostile::forge;
use slimfaas_tests::http1::Connection;
use socket2::{Domain, Protocol, Socket, Type};

/// Timeout for expected connections and data.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a forged request, which elapses in full when its SYN is dropped.
const FORGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call that may wake its function on a busy machine.
const WAKE_TIMEOUT: Duration = Duration::from_secs(180);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
const POST_INTERVAL: Duration = Duration::from_millis(400);
/// Room for all connections that are measured at once: a full queue would delay one by a second.
const BACKLOG: i32 = 4096;
/// An uncompressed gRPC message of length zero.
const EMPTY_GRPC_MESSAGE: &[u8] = &[0; 5];
/// A node agent's report without a body.
const EMPTY_REPORT: &str =
    "POST /agent/report HTTP/1.1\r\nhost: slimfaas\r\nconnection: close\r\n\r\n";

enum ListenerKind {
    /// The kernel records the tags of callers.
    Gateway,
    Plain,
}

#[derive(Default)]
struct Actor {
    listener: Option<TcpListener>,
    accepted: Option<TcpStream>,
    /// Connections that were opened; kept, so that the other end sees none close.
    opened: Vec<TcpStream>,
}

fn main() -> Result<()> {
    let cgroup = std::env::args_os()
        .nth(1)
        .context("name the cgroup to join")?;
    join(Path::new(&cgroup))?;

    let mut actor = Actor::default();
    let mut out = io::stdout().lock();
    writeln!(out, "ready")?;
    for line in io::stdin().lock().lines() {
        match actor.execute(&line?) {
            Ok(answer) => writeln!(out, "{answer}")?,
            Err(error) => writeln!(out, "error {error:#}")?,
        }
    }
    Ok(())
}

impl Actor {
    /// Executes one command from the test, and returns the reply to print.
    fn execute(&mut self, line: &str) -> Result<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match *words.as_slice() {
            // Servers.
            ["listen", address] => self.listen(address.parse()?, ListenerKind::Gateway),
            ["listen-plainly", address] => self.listen(address.parse()?, ListenerKind::Plain),
            ["listen-multipath", address] => self.listen_multipath(address.parse()?),
            ["accept"] => self.accept(),
            ["ask"] => self.look_up_caller(),
            ["respond", body] => self.respond(body),
            ["echo"] => self.echo(),
            ["serve"] => self.serve(),
            ["reply", hex] => {
                write_hex(self.accepted.as_ref().context("nothing was accepted")?, hex)
            }

            // Clients that keep their connection.
            ["connect", address] => self.connect(address.parse()?),
            ["connect-from", source, address] => {
                self.connect_from(source.parse()?, address.parse()?)
            }
            ["connect-anonymously", address] => self.connect_anonymously(address.parse()?),
            ["reuse-accepted", address] => self.reuse_accepted(address.parse()?),
            ["lend", address] => self.lend(address.parse()?),
            ["scrape"] => self.scrape(),
            ["peer"] => Ok(self.last_opened()?.peer_addr()?.to_string()),
            ["exchange"] => self.exchange(),
            ["write", hex] => write_hex(self.last_opened()?, hex),
            ["shut-down"] => {
                self.last_opened()?.shutdown(Shutdown::Write)?;
                Ok("shut down".to_owned())
            }

            // Clients with short-lived connections.
            ["syn", address, millis] => connect_once(address.parse()?, parse_millis(millis)?),
            ["knock", address, millis] => {
                connect_repeatedly(address.parse()?, parse_millis(millis)?)
            }
            ["get", address, path, forwarded] => {
                status_of(address.parse()?, &request(path, forwarded))
            }
            ["report", address] => status_of(address.parse()?, EMPTY_REPORT),
            ["post", address, count] => post(address.parse()?, count.parse()?),
            ["grpc", address] => grpc(address.parse()?),

            // Forged packets.
            ["forge", from, to, isn, option] => forge_handshake(from, to, isn, option),
            ["forge-get", from, to, isn, option, path] => forge_get(from, to, isn, option, path),
            ["stray", from, to] => {
                forge::stray(from.parse()?, to.parse()?, b"GET / HTTP/1.1\r\n\r\n")?;
                Ok("sent".to_owned())
            }

            // Benchmarks.
            ["pump", address, millis] => {
                measure_throughput(address.parse()?, parse_millis(millis)?)
            }
            ["question", count] => self.time_caller_lookups(count.parse()?),
            ["measure", address, count] => time_connects(address.parse()?, count.parse()?),

            ["close"] => {
                self.opened.clear();
                self.accepted = None;
                Ok("closed".to_owned())
            }
            ["join", cgroup] => {
                join(Path::new(cgroup))?;
                Ok("joined".to_owned())
            }
            _ => bail!("unknown command {line:?}"),
        }
    }

    fn last_opened(&self) -> Result<&TcpStream> {
        self.opened.last().context("nothing was opened")
    }

    fn listen(&mut self, address: SocketAddr, kind: ListenerKind) -> Result<String> {
        let listener =
            TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        if matches!(kind, ListenerKind::Gateway) {
            keep_syns(&listener)?;
        }
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        self.keep_listener(listener)
    }

    /// Keeps the listener for later commands, and returns its port.
    fn keep_listener(&mut self, listener: TcpListener) -> Result<String> {
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        self.listener = Some(listener);
        Ok(port.to_string())
    }

    /// Listens like a server in Go: with MPTCP, or with TCP if the kernel lacks it.
    fn listen_multipath(&mut self, address: SocketAddr) -> Result<String> {
        let domain = Domain::for_address(address);
        let Ok(socket) = Socket::new(domain, Type::STREAM, Some(Protocol::MPTCP)) else {
            return self.listen(address, ListenerKind::Plain);
        };

        socket.bind(&address.into())?;
        socket.listen(16)?;
        self.keep_listener(socket.into())
    }

    fn accept(&mut self) -> Result<String> {
        let listener = self.listener.as_ref().context("nothing listens")?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match listener.accept() {
                Ok((stream, _)) => {
                    stream.set_nonblocking(false)?;
                    self.accepted = Some(stream);
                    return self.look_up_caller();
                }
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline =>
                {
                    std::thread::sleep(Duration::from_millis(2));
                }
                Err(error) => return Err(error).context("no connection to accept"),
            }
        }
    }

    /// The caller of the last accepted connection, as reported by the kernel, and its address.
    fn look_up_caller(&self) -> Result<String> {
        let stream = self.accepted.as_ref().context("nothing was accepted")?;
        let peer = stream.peer_addr()?.ip().to_canonical();
        let Some(reply) = kernel_caller(stream)? else {
            return Ok(format!("unanswered {peer}"));
        };

        Ok(format!(
            "caller {} {} {} {} {peer}",
            reply.identity.0, reply.verdict, reply.entry.namespace.a, reply.entry.flags.0
        ))
    }

    /// Responds with `body` to a request on the next connection. Returns the request's body, which
    /// must be JSON.
    fn respond(&mut self, body: &str) -> Result<String> {
        self.accept()?;
        let mut stream = self.accepted.take().context("nothing was accepted")?;
        stream.set_read_timeout(Some(TIMEOUT))?;

        let mut reader = io::BufReader::new(&stream);
        while reader.read_line(&mut String::new())? > "\r\n".len() {}
        let request = serde_json::Deserializer::from_reader(reader)
            .into_iter::<serde_json::Value>()
            .next();

        write!(
            stream,
            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )?;
        Ok(request.context("the request has no body")??.to_string())
    }

    /// Accepts all further connections, and reads and discards their data.
    fn serve(&mut self) -> Result<String> {
        let listener = self.listener.take().context("nothing listens")?;
        listener.set_nonblocking(false)?;
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 18];
            for stream in listener.incoming() {
                // One at a time: the measured client opens no second one before it is done.
                let Ok(mut stream) = stream else { return };
                while stream.read(&mut buffer).is_ok_and(|count| count > 0) {}
            }
        });
        Ok("serving".to_owned())
    }

    /// Looks up the caller of the last accepted connection `count` times; returns the nanoseconds
    /// per lookup.
    fn time_caller_lookups(&self, count: u32) -> Result<String> {
        let stream = self.accepted.as_ref().context("nothing was accepted")?;
        let start = Instant::now();
        for _ in 0..count {
            std::hint::black_box(kernel_caller(stream)?);
        }
        Ok((start.elapsed() / count).as_nanos().to_string())
    }

    fn connect(&mut self, address: SocketAddr) -> Result<String> {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(stream) => {
                self.opened.push(stream);
                Ok("connected".to_owned())
            }
            Err(error) => unconnected(error),
        }
    }

    fn connect_from(&mut self, source: IpAddr, address: SocketAddr) -> Result<String> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        socket.connect_timeout(&address.into(), TIMEOUT)?;
        self.opened.push(socket.into());
        Ok("connected".to_owned())
    }

    /// Disconnects the last accepted socket, and connects it to `address`.
    fn reuse_accepted(&mut self, address: SocketAddr) -> Result<String> {
        let socket = Socket::from(self.accepted.take().context("nothing was accepted")?);
        rustix::net::connect_unspec(&socket)?;
        socket.connect(&address.into())?;
        self.opened.push(socket.into());
        Ok("connected".to_owned())
    }

    /// Connects, and returns the process id and the descriptor, from which the test copies the
    /// socket.
    fn lend(&mut self, address: SocketAddr) -> Result<String> {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT).context("cannot connect")?;
        let descriptor = stream.as_raw_fd();
        self.opened.push(stream);
        Ok(format!("{} {descriptor}", std::process::id()))
    }

    /// Connects as the gateway does to the sources of triggers.
    fn connect_anonymously(&mut self, address: SocketAddr) -> Result<String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;
        let stream = runtime.block_on(slimfaas_platform::net::connect_anonymously(address))?;
        self.opened.push(stream.into_std()?);
        Ok("connected".to_owned())
    }

    /// Requests metrics like a collector, on the last connection that was opened.
    fn scrape(&mut self) -> Result<String> {
        let mut connection = Connection::over(self.last_opened()?.try_clone()?, TIMEOUT)?;
        connection.send("GET /metrics HTTP/1.1\r\nhost: identity\r\n\r\n")?;
        Ok(connection.answer()?.status.to_string())
    }

    /// Sends a byte and expects it back, which shows that both ends work.
    fn exchange(&mut self) -> Result<String> {
        let mut stream = self.last_opened()?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"x")?;
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        match &byte {
            b"x" => Ok("exchanged".to_owned()),
            _ => Ok("garbled".to_owned()),
        }
    }

    fn echo(&mut self) -> Result<String> {
        let stream = self.accepted.as_mut().context("nothing was accepted")?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        stream.write_all(&byte)?;
        Ok("echoed".to_owned())
    }
}

fn write_hex(mut stream: &TcpStream, hex: &str) -> Result<String> {
    stream.set_nodelay(true)?;
    stream.write_all(&forge::from_hex(hex).context("the data is no hexadecimal")?)?;
    Ok("written".to_owned())
}

fn parse_millis(text: &str) -> Result<Duration> {
    Ok(Duration::from_millis(text.parse()?))
}

fn forge_handshake(from: &str, to: &str, isn: &str, option: &str) -> Result<String> {
    let option = forge::from_hex(option).context("the option is no hexadecimal")?;
    let is_answered = forge::open(
        from.parse()?,
        to.parse()?,
        isn.parse()?,
        &option,
        CONNECT_TIMEOUT,
    )?;
    Ok(if is_answered { "answered" } else { "ignored" }.to_owned())
}

fn forge_get(from: &str, to: &str, isn: &str, option: &str, path: &str) -> Result<String> {
    let option = forge::from_hex(option).context("the option is no hexadecimal")?;
    let response = forge::exchange(
        from.parse()?,
        to.parse()?,
        isn.parse()?,
        &option,
        request(path, "-").as_bytes(),
        FORGE_TIMEOUT,
    )?;

    match response {
        Some(head) => status(&head),
        None => Ok("ignored".to_owned()),
    }
}

/// Attempts one connection, and closes it.
fn connect_once(address: SocketAddr, timeout: Duration) -> Result<String> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    match socket.connect_timeout(&address.into(), timeout) {
        // A stalled process can report a timeout for a connection that is established.
        Err(error) if socket.peer_addr().is_err() => {
            unconnected(socket.take_error()?.unwrap_or(error))
        }
        _ => Ok("connected".to_owned()),
    }
}

/// Connects repeatedly for `time`, with a SYN every 10 ms; returns the number of attempts and of
/// answers.
fn connect_repeatedly(address: SocketAddr, time: Duration) -> Result<String> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(10);

    let start = Instant::now();
    let mut tried = 0;
    let mut answered = 0;
    while start.elapsed() < time {
        let next = Instant::now() + RETRY_INTERVAL;
        tried += 1;
        match TcpStream::connect_timeout(&address, RETRY_INTERVAL) {
            Ok(_) => answered += 1,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => return Err(error).context("cannot connect"),
        }
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    Ok(format!("{tried} {answered}"))
}

/// Sends a request on a new connection and returns its status.
fn status_of(address: SocketAddr, request: &str) -> Result<String> {
    let mut stream = match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
        Ok(stream) => stream,
        Err(error) => return unconnected(error),
    };
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut head = vec![0; 64];
    let len = stream.read(&mut head)?;
    status(&head[..len])
}

/// Sends `count` requests that no proxy may repeat, on one connection for as long as the server
/// keeps it.
fn post(address: SocketAddr, count: u32) -> Result<String> {
    let mut kept = None;
    for number in 0..count {
        if number > 0 {
            std::thread::sleep(POST_INTERVAL);
        }
        let mut connection = match kept.take() {
            Some(connection) => connection,
            None => Connection::open_within(address, WAKE_TIMEOUT)?,
        };

        connection
            .send("POST /echo HTTP/1.1\r\nhost: function\r\ncontent-length: 4\r\n\r\nping")?;
        let answer = connection.answer()?;
        let is_echo = answer.status == 200 && answer.body == b"ping";
        ensure!(is_echo, "{} {}", answer.status, answer.text().trim());

        if answer.header("connection") != Some("close") {
            kept = Some(connection);
        }
    }
    Ok("answered".to_owned())
}

/// Makes a gRPC health check on a new HTTP/2 connection.
fn grpc(address: SocketAddr) -> Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async { tokio::time::timeout(WAKE_TIMEOUT, check_health(address)).await })?
}

async fn check_health(address: SocketAddr) -> Result<String> {
    let stream = TokioIo::new(tokio::net::TcpStream::connect(address).await?);
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
    let _driver = tokio::spawn(connection);

    let request = http::Request::post("http://function/grpc.health.v1.Health/Check")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(EMPTY_GRPC_MESSAGE))?;
    let response = sender.send_request(request).await?;

    let status = response.status();
    let body = response.into_body().collect().await?;
    let grpc_status = body
        .trailers()
        .and_then(|trailers| trailers.get("grpc-status"));
    ensure!(grpc_status.is_some_and(|code| code == "0"), "{status}");
    Ok("answered".to_owned())
}

/// Returns a GET request. `forwarded` is a spoofed client address, or `-`.
fn request(path: &str, forwarded: &str) -> String {
    let forged = match forwarded {
        "-" => String::new(),
        ip => format!("x-forwarded-for: {ip}\r\nforwarded: for={ip}\r\nx-real-ip: {ip}\r\n"),
    };
    format!("GET {path} HTTP/1.1\r\nhost: identity\r\n{forged}connection: close\r\n\r\n")
}

fn status(head: &[u8]) -> Result<String> {
    let head = String::from_utf8_lossy(head);
    Ok(head
        .split(' ')
        .nth(1)
        .context("the answer is no response")?
        .to_owned())
}

fn unconnected(error: io::Error) -> Result<String> {
    match error.kind() {
        io::ErrorKind::TimedOut => Ok("ignored".to_owned()),
        io::ErrorKind::ConnectionRefused => Ok("refused".to_owned()),
        io::ErrorKind::PermissionDenied => Ok("forbidden".to_owned()),
        _ => Err(error).context("cannot connect"),
    }
}

/// Opens `count` connections in sequence; returns the duration of each, in nanoseconds.
fn time_connects(address: SocketAddr, count: u32) -> Result<String> {
    let mut times = Vec::new();
    for _ in 0..count {
        let start = Instant::now();
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        times.push(start.elapsed().as_nanos());
        // Reset rather than closed, so that ports do not run out.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    }
    Ok(times
        .iter()
        .map(u128::to_string)
        .collect::<Vec<_>>()
        .join(" "))
}

/// Sends data for `time`; returns the throughput in bytes per second.
fn measure_throughput(address: SocketAddr, time: Duration) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let bytes = vec![0; 1 << 17];
    let start = Instant::now();
    let mut sent = 0.0;
    while start.elapsed() < time {
        stream.write_all(&bytes)?;
        sent += bytes.len() as f64;
    }
    Ok(format!("{:.0}", sent / start.elapsed().as_secs_f64()))
}

fn join(cgroup: &Path) -> Result<()> {
    std::fs::write(cgroup.join("cgroup.procs"), "0").context("cannot join the cgroup")
}
