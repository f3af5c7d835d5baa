//! An ingress controller and kube-proxies that learn of each change up to 15 seconds late.

use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use slimfaas_tests::process::{Scratch, Server, free_address};
use slimfaas_tests::random::Random;
use slimfaas_tests::tools;

/// Environment variable with the process IDs of the nodes' kube-proxies.
const PROXIES: &str = "SLIMFAAS_PROXY_PIDS";

/// Time for which a kube-proxy runs between two pauses, in which it applies all changes.
const RUN_TIME: Duration = Duration::from_secs(3);

/// Starts Traefik on this machine, so that no drain evicts it. It serves all Ingresses.
pub(super) fn start_lagging_traefik() -> Result<(Server, Scratch)> {
    let directory = Scratch::new("traefik")?;
    let address = free_address()?;

    let mut traefik = Command::new(tools::find("traefik")?);
    traefik.args([
        "--global.checknewversion=false",
        &format!("--entrypoints.web.address={address}"),
        "--providers.kubernetesingress.throttleduration=15s",
        "--providers.providersthrottleduration=10ms",
    ]);
    let server = Server::start("traefik", &mut traefik, address, directory.path())?;
    Ok((server, directory))
}

/// Pauses the kube-proxies again and again, until it is dropped.
pub(super) struct LaggingKubeProxies {
    /// Dropping it ends the pauses.
    running: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl LaggingKubeProxies {
    pub(super) fn start(seed: u64) -> Result<Self> {
        let mut proxies = Vec::new();
        for id in std::env::var(PROXIES).context(PROXIES)?.split(',') {
            proxies.push(Pid::from_raw(id.parse()?).context("a process ID is positive")?);
        }

        let (running, end) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut random = Random::new(seed);
            let signal_all = |signal| {
                for &proxy in &proxies {
                    kill_process(proxy, signal).expect("kube-proxy is running");
                }
            };

            while end.recv_timeout(RUN_TIME) == Err(RecvTimeoutError::Timeout) {
                signal_all(Signal::STOP);
                // The end of the test ends the pause, and then the loop.
                let _ = end.recv_timeout(random.millis(5000, 15_000));
                signal_all(Signal::CONT);
            }
        });

        Ok(Self {
            running: Some(running),
            thread: Some(thread),
        })
    }
}

impl Drop for LaggingKubeProxies {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has been printed.
            let _ = thread.join();
        }
    }
}
