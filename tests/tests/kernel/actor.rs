//! Controls a process in a cgroup and a network namespace.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};

/// A `kernel-actor` process, which is killed on drop.
pub(crate) struct Actor {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

/// A connection's caller as the kernel reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) identity: u32,
    pub(crate) verdict: u32,
    /// First word of the namespace's digest.
    pub(crate) namespace: u32,
    pub(crate) flags: u32,
    pub(crate) address: String,
}

impl Actor {
    pub(crate) fn start(namespace: &str, cgroup: &Path) -> Result<Self> {
        Self::start_at(Path::new(&format!("/run/netns/{namespace}")), cgroup)
    }

    /// Starts an actor in `cgroup` and in the network namespace of the file `network`.
    pub(crate) fn start_at(network: &Path, cgroup: &Path) -> Result<Self> {
        // Not "ip netns exec", which mounts a /sys without cgroups.
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", network.display()))
            .arg(env!("CARGO_BIN_EXE_kernel-actor"))
            .arg(cgroup);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start an actor")?;
        let input = child.stdin.take().context("stdin is piped")?;
        let output = BufReader::new(child.stdout.take().context("stdout is piped")?);
        let mut actor = Self {
            child,
            input,
            output,
        };
        ensure!(actor.read()? == "ready", "the actor does not start");
        Ok(actor)
    }

    /// Sends a command and waits for the answer.
    pub(crate) fn send(&mut self, line: &str) -> Result<String> {
        self.begin(line)?;
        let answer = self.read()?;
        ensure!(!answer.starts_with("error"), "{line}: {answer}");
        Ok(answer)
    }

    /// Sends a command; [`Actor::read`] returns the answer.
    pub(crate) fn begin(&mut self, line: &str) -> Result<()> {
        writeln!(self.input, "{line}").context("the actor has ended")
    }

    pub(crate) fn read(&mut self) -> Result<String> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    /// Accepts a connection; returns its caller.
    pub(crate) fn accept(&mut self) -> Result<Caller> {
        parse(&self.send("accept")?)
    }

    /// The caller of the last accepted connection, as the kernel reports it now.
    pub(crate) fn ask(&mut self) -> Result<Caller> {
        parse(&self.send("ask")?)
    }
}

fn parse(answer: &str) -> Result<Caller> {
    let words: Vec<&str> = answer.split(' ').collect();
    let ["caller", identity, verdict, namespace, flags, address] = *words.as_slice() else {
        anyhow::bail!("expected the caller's identity from the kernel, got: {answer}")
    };
    Ok(Caller {
        identity: identity.parse()?,
        verdict: verdict.parse()?,
        namespace: namespace.parse()?,
        flags: flags.parse()?,
        address: address.to_owned(),
    })
}

impl Drop for Actor {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}
