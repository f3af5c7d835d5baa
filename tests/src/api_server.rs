//! A minimal Kubernetes API server for agents and gateways. It lists and watches objects, stores
//! Secrets, answers SubjectAccessReviews, and rejects new Jobs. All other requests get 404.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

/// The resources that this server lists and watches.
const RESOURCES: &[&str] = &[
    "deployments",
    "statefulsets",
    "pods",
    "services",
    "endpointslices",
    "configmaps",
    "persistentvolumeclaims",
    "secrets",
    "serviceaccounts",
    "daemonsets",
    "cronjobs",
    "jobs",
    "networkpolicies",
    "ingresses",
    "namespaces",
    "roles",
    "rolebindings",
    "clusterroles",
    "clusterrolebindings",
];

/// Stands for a ClusterRoleBinding among the namespaces in which gateways are authorized.
pub const ALL_NAMESPACES: &str = "*";

/// The key of the label that each installation declares, with the value `true`.
pub const SERVED_LABEL: &str = "served";

/// The parameter of a watch that begins with a list.
const STREAMING_LIST: &str = "sendInitialEvents=true";

#[derive(Default)]
struct State {
    version: u64,
    /// The last watch event of each object, by resource name, such as `pods`, and UID.
    events: BTreeMap<&'static str, BTreeMap<String, Value>>,
    /// Requests whose target contains this text fail.
    failing: Option<&'static str>,
    /// Streaming lists are rejected, as without the feature gate `WatchList`.
    rejects_streaming: bool,
    /// Open watches, with their queries.
    watchers: BTreeMap<&'static str, Vec<(TcpStream, String)>>,
    /// Targets of all requests so far.
    requests: Vec<String>,
    /// The Jobs that clients have tried to create.
    rejected_jobs: Vec<Value>,
    /// Namespaces in which each user is authorized.
    grants: BTreeMap<String, Vec<String>>,
    forbids_secrets: bool,
    /// Each write of a Lease succeeds.
    grants_leases: bool,
    /// Watches stay open, but get no events.
    stalls_watches: bool,
    /// A resource whose lists fail with 500.
    failing_lists: Option<&'static str>,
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

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Adds a pod and notifies all watches.
    pub fn add(&self, uid: &str, namespace: &str, kind: &str, owner: &str) {
        self.add_object("pods", pod(uid, namespace, kind, owner));
    }

    /// Adds an object, or replaces the one with its UID.
    pub fn add_object(&self, kind: &str, object: Value) {
        self.state().publish(kind, "ADDED", object);
    }

    pub fn delete(&self, kind: &str, uid: &str) {
        let mut state = self.state();
        let object = state.events[kind][uid]["object"].clone();
        state.publish(kind, "DELETED", object);
    }

    /// Adds the gateways' ServiceAccount `slimfaas`, whose UID is `namespace`, and sets where it is
    /// authorized. It declares the [`SERVED_LABEL`], as any tenant can.
    pub fn install(&self, namespace: &str, authorized: &[&str]) {
        self.authorize(namespace, authorized);

        let labels = json!({"slimfaas.io/gateway": "true"});
        let annotations = json!({"slimfaas.io/namespace-label": format!("{SERVED_LABEL}=true")});
        let metadata = json!({
            "name": "slimfaas", "namespace": namespace, "uid": namespace,
            "labels": labels, "annotations": annotations,
        });
        self.add_object("serviceaccounts", json!({"metadata": metadata}));
    }

    /// Sets where the gateways of `namespace` are authorized, without changing any object.
    pub fn authorize(&self, namespace: &str, authorized: &[&str]) {
        let user = format!("system:serviceaccount:{namespace}:slimfaas");
        let namespaces = authorized.iter().map(ToString::to_string).collect();
        self.state().grants.insert(user, namespaces);
    }

    /// Sets whether requests for Secrets are rejected as if no Role allowed them.
    pub fn forbid_secrets(&self, forbids: bool) {
        self.state().forbids_secrets = forbids;
    }

    /// Lets every gateway become the Lease leader, so that it tries to scale.
    pub fn grant_leases(&self) {
        self.state().grants_leases = true;
    }

    /// Stops the events of all watches, as a connection does that has died unnoticed.
    pub fn stall_watches(&self) {
        self.state().stalls_watches = true;
    }

    /// Lets the lists of a resource fail, or of none.
    pub fn fail_lists_of(&self, resource: Option<&'static str>) {
        self.state().failing_lists = resource;
    }

    pub fn secrets(&self) -> Vec<Value> {
        self.state().objects("secrets").cloned().collect()
    }

    /// Sets the text in the targets of the requests that get 503.
    pub fn fail_requests(&self, target: Option<&'static str>) {
        self.state().failing = target;
    }

    /// Rejects streaming lists from now on, as older API servers do.
    pub fn reject_streaming_lists(&self) {
        self.state().rejects_streaming = true;
    }

    /// A kubeconfig for this server.
    pub fn kubeconfig(&self) -> String {
        format!(
            "apiVersion: v1\n\
             kind: Config\n\
             clusters: [{{name: c, cluster: {{server: \"http://{}\"}}}}]\n\
             contexts: [{{name: c, context: {{cluster: c, user: u}}}}]\n\
             current-context: c\n\
             users: [{{name: u, user: {{}}}}]\n",
            self.address
        )
    }

    pub fn requests(&self) -> Vec<String> {
        self.state().requests.clone()
    }

    pub fn rejected_jobs(&self) -> Vec<Value> {
        self.state().rejected_jobs.clone()
    }
}

fn send_chunk(stream: &mut TcpStream, event: &Value) -> Result<()> {
    let line = format!("{event}\n");
    Ok(write!(stream, "{:x}\r\n{line}\r\n", line.len())?)
}

/// Returns the resource name if this server lists and watches that resource.
fn listable_resource(kind: &str) -> Option<&'static str> {
    RESOURCES.iter().copied().find(|served| *served == kind)
}

/// Applies the selectors by name and by the gateways' label, and ignores all others.
fn selects(query: &str, object: &Value) -> bool {
    let metadata = &object["metadata"];
    let name = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("fieldSelector=metadata.name%3D"));
    if name.is_some_and(|name| metadata["name"] != name) {
        return false;
    }

    let selects_gateways = query.contains("slimfaas.io%2Fgateway");
    !selects_gateways || metadata["labels"]["slimfaas.io/gateway"] == "true"
}

/// A pod that runs. The last part of a ReplicaSet's name is the hash that its Deployment gives its
/// pods.
pub fn pod(uid: &str, namespace: &str, kind: &str, owner: &str) -> Value {
    let labels = match kind {
        "ReplicaSet" => json!({"pod-template-hash": owner.rsplit('-').next()}),
        _ => Value::Null,
    };

    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("{owner}-{uid}"), "namespace": namespace, "uid": uid,
            "labels": labels,
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner,
                "controller": true,
            }],
        },
        "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
        "status": {"phase": "Running"},
    })
}

/// Answers the requests of a connection, until the client leaves or starts a watch.
fn serve(mut stream: TcpStream, state: &Mutex<State>) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let request = Request::read(&mut reader)?;
        let mut state = state.lock().expect("lock is not poisoned");
        state.requests.push(request.target.clone());

        let target = &request.target;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (parent, last_segment) = path.rsplit_once('/').context("a path has a slash")?;
        let creates_secret = last_segment == "secrets" && request.method == "POST";
        let targets_one_secret = creates_secret || parent.ends_with("/secrets");

        if let Some(rejection) = state.rejection(target) {
            rejection.send(&mut stream)?;
            continue;
        }

        if let Some(kind) = listable_resource(last_segment)
            && query.contains("watch=true")
            && !targets_one_secret
        {
            // From now on, the connection only carries the events of this watch.
            return watch(stream, &mut state, kind, query);
        }

        let response = if last_segment == "subjectaccessreviews" {
            let review = serde_json::from_slice(&request.body)?;
            Response::new(201, state.review(review))
        } else if last_segment == "jobs" && request.method == "POST" {
            let job = serde_json::from_slice(&request.body)?;
            state.rejected_jobs.push(job);
            Response::failure(422, "Invalid", "this server runs no Jobs")
        } else if state.failing_lists == Some(last_segment) {
            Response::failure(500, "InternalError", "etcd does not answer")
        } else if state.grants_leases && path.contains("/leases") && request.method != "GET" {
            Response::new(200, serde_json::from_slice(&request.body)?)
        } else if targets_one_secret {
            state.serve_secret(&request, last_segment)?
        } else if parent == "/api/v1/namespaces"
            && let Some(namespace) = state.find("namespaces", &last_segment.into())
        {
            Response::new(200, namespace.clone())
        } else if let Some(kind) = listable_resource(last_segment) {
            Response::new(200, state.list(kind, query))
        } else {
            Response::unknown_resource()
        };
        response.send(&mut stream)?;
    }
}

fn read_line(reader: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(reader.read_line(&mut line)? > 0, "the client is gone");
    Ok(line.trim_end().to_owned())
}

struct Request {
    method: String,
    target: String,
    body: Vec<u8>,
}

impl Request {
    /// Reads one request. Only `content-length` bodies are supported.
    fn read(reader: &mut impl BufRead) -> Result<Self> {
        let request_line = read_line(reader)?;
        let mut words = request_line.split(' ');
        let method = words.next().unwrap_or_default().to_owned();
        let target = words.next().unwrap_or_default().to_owned();

        let mut body_len = 0;
        loop {
            let header = read_line(reader)?.to_ascii_lowercase();
            if header.is_empty() {
                break;
            }
            if let Some(value) = header.strip_prefix("content-length:") {
                body_len = value.trim().parse()?;
            }
        }

        let mut body = vec![0; body_len];
        reader.read_exact(&mut body)?;
        Ok(Self {
            method,
            target,
            body,
        })
    }
}

impl State {
    fn publish(&mut self, kind: &str, change: &str, mut object: Value) {
        let kind = listable_resource(kind).expect("one of the kinds that are served");
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        let event = json!({"type": change, "object": object});

        let watchers = self.watchers.entry(kind).or_default();
        watchers.retain_mut(|(stream, query)| {
            self.stalls_watches || !selects(query, &object) || send_chunk(stream, &event).is_ok()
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

    fn rejection(&self, target: &str) -> Option<Response> {
        if self.failing.is_some_and(|text| target.contains(text)) {
            return Some(Response::failure(503, "ServiceUnavailable", "try again"));
        }
        if self.rejects_streaming && target.contains(STREAMING_LIST) {
            let message = "sendInitialEvents is forbidden for watch";
            return Some(Response::failure(422, "Invalid", message));
        }
        None
    }

    fn review(&self, mut review: Value) -> Value {
        let spec = &review["spec"];
        let granted = spec["user"].as_str().and_then(|user| self.grants.get(user));
        let is_allowed = granted
            .into_iter()
            .flatten()
            .any(|name| name == ALL_NAMESPACES || spec["resourceAttributes"]["namespace"] == *name);
        review["status"] = json!({"allowed": is_allowed});
        review
    }

    fn list(&self, kind: &str, query: &str) -> Value {
        let items: Vec<_> = self
            .objects(kind)
            .filter(|object| selects(query, object))
            .collect();
        let metadata = json!({"resourceVersion": self.version.to_string()});
        json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items})
    }

    fn find(&self, kind: &str, name: &Value) -> Option<&Value> {
        self.objects(kind)
            .find(|object| object["metadata"]["name"] == *name)
    }

    /// Reads the Secret `name`, or writes the one in the request's body.
    fn serve_secret(&mut self, request: &Request, name: &str) -> Result<Response> {
        if self.forbids_secrets {
            return Ok(Response::secrets_forbidden(&request.method));
        }

        if request.method == "GET" {
            return match self.find("secrets", &name.into()) {
                Some(secret) => Ok(Response::new(200, secret.clone())),
                None => Ok(Response::failure(404, "NotFound", "there is none")),
            };
        }

        let mut secret: Value = serde_json::from_slice(&request.body)?;
        if request.method == "POST" {
            if self.find("secrets", &secret["metadata"]["name"]).is_some() {
                return Ok(Response::failure(409, "AlreadyExists", "there is one"));
            }
            secret["metadata"]["uid"] = self.version.to_string().into();
        }
        self.publish("secrets", "ADDED", secret.clone());
        Ok(Response::new(201, secret))
    }
}

struct Response {
    code: u16,
    body: Value,
}

impl Response {
    fn new(code: u16, body: Value) -> Self {
        Self { code, body }
    }

    fn unknown_resource() -> Self {
        let status =
            json!({"kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound"});
        Self::new(404, status)
    }

    fn failure(code: u16, reason: &str, message: &str) -> Self {
        let status = json!({
            "kind": "Status", "status": "Failure",
            "code": code, "reason": reason, "message": message,
        });
        Self::new(code, status)
    }

    fn secrets_forbidden(method: &str) -> Self {
        let verb = if method == "POST" { "create" } else { "get" };
        let message = format!(
            "secrets is forbidden: User \"slimfaas\" cannot {verb} resource \"secrets\" \
             in API group \"\" in the namespace \"demo\""
        );
        Self::failure(403, "Forbidden", &message)
    }

    fn send(&self, stream: &mut TcpStream) -> Result<()> {
        let body = self.body.to_string();
        let message = format!(
            "HTTP/1.1 {} Status\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.code,
            body.len()
        );
        Ok(stream.write_all(message.as_bytes())?)
    }
}

fn requested_version(query: &str) -> Option<u64> {
    let (_, rest) = query.split_once("resourceVersion=")?;
    rest.split('&').next()?.parse().ok()
}

fn resource_version(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

/// Sends the changes since the requested resource version, and registers the stream for later ones.
fn watch(mut stream: TcpStream, state: &mut State, kind: &'static str, query: &str) -> Result<()> {
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
    )?;

    let since = requested_version(query).unwrap_or(0);
    for event in state.events(kind) {
        let object = &event["object"];
        let is_new = resource_version(object) > Some(since);
        if is_new && selects(query, object) && !state.stalls_watches {
            send_chunk(&mut stream, event)?;
        }
    }

    if query.contains(STREAMING_LIST) {
        let metadata = json!({
            "resourceVersion": state.version.to_string(),
            "annotations": {"k8s.io/initial-events-end": "true"},
        });
        let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
        send_chunk(&mut stream, &json!({"type": "BOOKMARK", "object": object}))?;
    }

    let watchers = state.watchers.entry(kind).or_default();
    watchers.push((stream, query.to_owned()));
    Ok(())
}
