//! One core of the data path, with its own runtime, listening sockets and connections.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_platform::drain;
use slimfaas_platform::net::TcpListener;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::JoinSet;

use super::listener::{self, Servers};
use super::service_ports::{self, ServicePorts};
use crate::context::gateway::{Core, Gateway};
use crate::queued::deliver::{self, Deliveries};
use crate::serve::Handlers;

/// Interval at which a draining core checks whether its connections have closed.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs one core until drained; call it on a thread of its own. It keeps at most
/// `idle_upstream_max` unused connections to functions.
///
/// # Errors
///
/// Fails if the runtime cannot be created, a listener cannot be registered, or an accept loop
/// panics.
pub fn run_core(
    listeners: Vec<std::net::TcpListener>,
    service_ports: ServicePorts,
    gateway: Arc<Gateway>,
    handlers: Handlers,
    idle_upstream_max: usize,
    deliveries: Deliveries,
    drain: drain::Watch,
) -> io::Result<()> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())?;

    runtime.block_on(async move {
        let core = Rc::new(Core::new(gateway, idle_upstream_max));
        let servers = Servers::new(&core, handlers);

        let mut tasks = JoinSet::new();
        for socket in listeners {
            let socket = TcpListener::from_std(socket)?;
            // These listeners serve all functions, unlike the port of a Service.
            let service = None;
            let accepting = listener::accept(
                socket,
                service,
                Rc::clone(&core),
                servers.clone(),
                drain.clone(),
            );
            tasks.spawn_local(accepting);
        }
        let listening =
            service_ports::listen(service_ports, Rc::clone(&core), servers, drain.clone());
        tasks.spawn_local(listening);
        tasks.spawn_local(deliver::run(Rc::clone(&core), deliveries, drain.clone()));

        // The tasks run until the drain starts. A panic in any of them fails the core.
        while let Some(task_result) = tasks.join_next().await {
            task_result.map_err(io::Error::other)?;
        }

        // Connections hold their own watch; this core's runtime must outlive them.
        wait_until_drained(&core, drain).await;
        Ok(())
    })
}

/// Waits until all connections, which each hold a reference to the core, have closed or the drain
/// times out.
async fn wait_until_drained(core: &Rc<Core>, mut drain: drain::Watch) {
    drain.signaled().await;

    let idle = async {
        while Rc::strong_count(core) > 1 {
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased; // an idle core needs no force
        () = idle => {}
        () = drain.forced() => {}
    }
}
