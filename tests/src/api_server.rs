//! A minimal Kubernetes API server for agents and gateways. It lists and watches objects, stores
//! Secrets, and answers SubjectAccessReviews. All other requests get 404.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

#[derive(Default)]
struct State {
    version: u64,
    /// The last watch event of each object, by resource name, such as `pods`, and UID.
    events: BTreeMap<&'static str, BTreeMap<String, Value>>,
    /// Open watches, with their queries.
    watchers: BTreeMap<&'static str, Vec<(TcpStream, String)>>,
    /// Targets of all requests so far.
    requests: Vec<String>,
    /// Namespaces in which each user is authorized.
    grants: BTreeMap<String, Vec<String>>,
    forbids_secrets: bool,
}

pub struct ApiServer {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl ApiServer {
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let server = Self {
            address: listener.local_addr()?,
            state: Arc::default(),
        };
        let state = Arc::clone(&server.state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&state);
                // The connection breaks when the agent ends.
                thread::spawn(move || serve(stream, &state).ok());
            }
        });
        Ok(server)
    }

    /// Adds a pod and notifies all watches.
    pub fn add(&self, uid: &str, namespace: &str, kind: &str, owner: &str) {
        self.add_object("pods", pod(uid, namespace, kind, owner));
    }

    /// Adds an object, or replaces the one with its UID.
    pub fn add_object(&self, kind: &str, object: Value) {
        self.state
            .lock()
            .expect("lock is not poisoned")
            .publish(kind, "ADDED", object);
    }

    pub fn delete(&self, kind: &str, uid: &str) {
        let mut state = self.state.lock().expect("lock is not poisoned");
        let object = state.events[kind][uid]["object"].clone();
        state.publish(kind, "DELETED", object);
    }

    /// Adds the gateways' ServiceAccount `slimfaas`, whose UID is `namespace`, and sets where it is
    /// authorized.
    pub fn install(&self, namespace: &str, authorized: &[&str]) {
        let mut state = self.state.lock().expect("lock is not poisoned");
        let user = format!("system:serviceaccount:{namespace}:slimfaas");
        state
            .grants
            .insert(user, authorized.iter().map(ToString::to_string).collect());
        let labels = json!({"slimfaas.io/gateway": "true"});
        let metadata =
            json!({"name": "slimfaas", "namespace": namespace, "uid": namespace, "labels": labels});
        state.publish("serviceaccounts", "ADDED", json!({"metadata": metadata}));
    }

    /// Sets whether requests for Secrets are rejected as if no Role allowed them.
    pub fn forbid_secrets(&self, forbids: bool) {
        self.state
            .lock()
            .expect("lock is not poisoned")
            .forbids_secrets = forbids;
    }

    pub fn secrets(&self) -> Vec<Value> {
        self.state
            .lock()
            .expect("lock is not poisoned")
            .objects("secrets")
            .cloned()
            .collect()
    }

    /// A kubeconfig for this server.
    pub fn kubeconfig(&self) -> String {
        let cluster = format!(
            "clusters: [{{name: c, cluster: {{server: \"http://{}\"}}}}]\n",
            self.address
        );
        let context = "contexts: [{name: c, context: {cluster: c, user: u}}]\ncurrent-context: c\nusers: [{name: u, user: {}}]\n";
        format!("apiVersion: v1\nkind: Config\n{cluster}{context}")
    }

    pub fn requests(&self) -> Vec<String> {
        self.state
            .lock()
            .expect("lock is not poisoned")
            .requests
            .clone()
    }
}

fn send_chunk(stream: &mut TcpStream, event: &Value) -> Result<()> {
    let line = format!("{event}\n");
    Ok(write!(stream, "{:x}\r\n{line}\r\n", line.len())?)
}

/// Returns the resource name if this server lists and watches that resource.
fn served(kind: &str) -> Option<&'static str> {
    "deployments statefulsets pods services endpointslices secrets serviceaccounts daemonsets namespaces"
        .split(' ')
        .find(|served| *served == kind)
}

/// Applies the selectors by name and by the gateways' label, and ignores all others.
fn selects(query: &str, object: &Value) -> bool {
    let metadata = &object["metadata"];
    let name = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("fieldSelector=metadata.name%3D"));
    name.is_none_or(|name| metadata["name"] == name)
        && (!query.contains("slimfaas.io%2Fgateway")
            || metadata["labels"]["slimfaas.io/gateway"] == "true")
}

/// A pod that runs. The last part of a ReplicaSet's name is the hash that its Deployment gives its
/// pods.
pub fn pod(uid: &str, namespace: &str, kind: &str, owner: &str) -> Value {
    let hash = owner.rsplit('-').next().filter(|_| kind == "ReplicaSet");
    let labels = hash.map(|hash| json!({"pod-template-hash": hash}));
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("{owner}-{uid}"), "namespace": namespace, "uid": uid,
            "labels": labels,
            "ownerReferences": [
                {"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner, "controller": true}
            ],
        },
        "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
        "status": {"phase": "Running"},
    })
}

fn serve(mut stream: TcpStream, state: &Mutex<State>) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let request = Request::read(&mut reader)?;
        let mut state = state.lock().expect("lock is not poisoned");
        state.requests.push(request.target.clone());
        let (path, query) = request
            .target
            .split_once('?')
            .unwrap_or((&request.target, ""));
        let (before, last) = path.rsplit_once('/').context("a path has a slash")?;
        if last == "subjectaccessreviews" {
            send(
                &mut stream,
                201,
                &state.review(serde_json::from_slice(&request.body)?),
            )?;
            continue;
        }
        if (last == "secrets" && request.method == "POST") || before.ends_with("/secrets") {
            let (code, answer) = state.secret(&request.method, last, &request.body)?;
            send(&mut stream, code, &answer)?;
            continue;
        }
        let Some(kind) = served(last) else {
            send(
                &mut stream,
                404,
                &json!({"kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound"}),
            )?;
            continue;
        };
        if query.contains("watch=true") {
            return watch(stream, &mut state, kind, query);
        }
        let list = json!({
            "apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": state.version.to_string()},
            "items": state.objects(kind).filter(|object| selects(query, object)).collect::<Vec<_>>(),
        });
        send(&mut stream, 200, &list)?;
    }
}

struct Request {
    method: String,
    target: String,
    body: Vec<u8>,
}

impl Request {
    fn read(reader: &mut impl BufRead) -> Result<Self> {
        let mut line = || -> Result<String> {
            let mut line = String::new();
            ensure!(reader.read_line(&mut line)? > 0, "the client is gone");
            Ok(line.trim_end().to_owned())
        };
        let request = line()?;
        let mut length = 0;
        loop {
            let header = line()?.to_ascii_lowercase();
            if header.is_empty() {
                break;
            }
            if let Some(value) = header.strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        let mut words = request.split(' ').map(str::to_owned);
        let (method, target) = (
            words.next().unwrap_or_default(),
            words.next().unwrap_or_default(),
        );
        Ok(Self {
            method,
            target,
            body,
        })
    }
}

impl State {
    fn publish(&mut self, kind: &str, change: &str, mut object: Value) {
        let kind = served(kind).expect("one of the kinds that are served");
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        let event = json!({"type": change, "object": object});
        let watchers = self.watchers.entry(kind).or_default();
        watchers.retain_mut(|(stream, query)| {
            !selects(query, &object) || send_chunk(stream, &event).is_ok()
        });
        let uid = object["metadata"]["uid"]
            .as_str()
            .expect("the object has a UID");
        self.events
            .entry(kind)
            .or_default()
            .insert(uid.to_owned(), event);
    }

    fn events(&self, kind: &str) -> impl Iterator<Item = &Value> {
        self.events.get(kind).into_iter().flat_map(BTreeMap::values)
    }

    fn objects(&self, kind: &str) -> impl Iterator<Item = &Value> {
        self.events(kind)
            .filter(|event| event["type"] != "DELETED")
            .map(|event| &event["object"])
    }

    fn review(&self, mut review: Value) -> Value {
        let spec = &review["spec"];
        let granted = spec["user"].as_str().and_then(|user| self.grants.get(user));
        let is_allowed = granted
            .into_iter()
            .flatten()
            .any(|name| spec["resourceAttributes"]["namespace"] == *name);
        review["status"] = json!({"allowed": is_allowed});
        review
    }

    /// Writes a Secret or reads the one named `last`, and returns the status and body of the
    /// response.
    fn secret(&mut self, method: &str, last: &str, body: &[u8]) -> Result<(u16, Value)> {
        let failure = |code: u16, reason: &str, message: &str| {
            (
                code,
                json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": message}),
            )
        };
        if self.forbids_secrets {
            let verb = if method == "POST" { "create" } else { "get" };
            let refused = format!(
                r#"cannot {verb} resource "secrets" in API group "" in the namespace "demo""#
            );
            return Ok(failure(
                403,
                "Forbidden",
                &format!("secrets is forbidden: User \"slimfaas\" {refused}"),
            ));
        }
        let named = |secret: &&Value, name: &Value| secret["metadata"]["name"] == *name;
        if method != "GET" {
            let mut secret: Value = serde_json::from_slice(body)?;
            if method == "POST" {
                if self
                    .objects("secrets")
                    .any(|known| named(&known, &secret["metadata"]["name"]))
                {
                    return Ok(failure(409, "AlreadyExists", "there is one"));
                }
                secret["metadata"]["uid"] = self.version.to_string().into();
            }
            self.publish("secrets", "ADDED", secret.clone());
            return Ok((201, secret));
        }
        let found = self
            .objects("secrets")
            .find(|secret| named(secret, &last.into()));
        Ok(found.map_or_else(
            || failure(404, "NotFound", "there is none"),
            |secret| (200, secret.clone()),
        ))
    }
}

fn send(stream: &mut TcpStream, code: u16, answer: &Value) -> Result<()> {
    let body = answer.to_string();
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {code} Status\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    );
    Ok(stream.write_all((head + &body).as_bytes())?)
}

/// Sends the changes since the requested resource version, and registers the stream for later ones.
fn watch(mut stream: TcpStream, state: &mut State, kind: &'static str, query: &str) -> Result<()> {
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
    )?;
    let since = query
        .split("resourceVersion=")
        .nth(1)
        .and_then(|rest| rest.split('&').next());
    let since: u64 = since.and_then(|version| version.parse().ok()).unwrap_or(0);
    let version = |object: &Value| {
        object["metadata"]["resourceVersion"]
            .as_str()
            .and_then(|text| text.parse().ok())
    };
    for event in state.events(kind) {
        if version(&event["object"]) > Some(since) && selects(query, &event["object"]) {
            send_chunk(&mut stream, event)?;
        }
    }
    state
        .watchers
        .entry(kind)
        .or_default()
        .push((stream, query.to_owned()));
    Ok(())
}
